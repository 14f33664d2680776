#!/usr/bin/env python3
"""Reads a store's file of format 4 by docs/format.md alone; shares no code with the engine.

    reader.py FILE

Verifies the newest checkpoint: checksums, seals, headers, cells, key order, links, page ownership, the bitmaps, and
that the index agrees with trees 0 and 2. Prints a summary of each tree, or exits with code 1 at the first violation.
Bytes that the document tells readers to ignore are not checked. Needs libzstd, on which Debian's dpkg depends.
"""

import ctypes
import hashlib
import struct
import sys
import zlib
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

PAGE = 4096
REGION = 32768
RESERVED = 6
INLINE_KEY_BYTES_MAX = 960
INLINE_VALUE_BYTES_MAX = 512
REFERENCE_BYTES = 28
# Each cell of a leaf takes at least 11 bytes of a page, besides its key and value. Six varints take at most 60.
BODY_BYTES_MAX = 6 * PAGE
FORM_ENCODED = 1 << 31
FORM_LARGE = 1 << 30
TREES = [
    "key",
    "index",
    "lease_keys",
    "meta",
    "lease",
    "alarm",
    "auth",
    "authUsers",
    "authRoles",
    "members",
    "members_removed",
    "cluster",
    "index_delta",
]
KEY = 0
INDEX = 1
LEASE_KEYS = 2
META = 3
DELTA = 12
BY_REVISION = (INDEX, DELTA)

Entry = tuple[bytes, bytes]
Revision = tuple[int, int]
# An inclusive lower and an exclusive upper key. None means unbounded.
Bounds = tuple[bytes | None, bytes | None]


class FormatError(Exception):
    pass


def need(true: object, *what: object) -> None:
    if not true:
        raise FormatError(" ".join(str(w) for w in what))


def table() -> list[int]:
    rows = []
    for n in range(256):
        for _ in range(8):
            n = n >> 1 ^ (0x82F63B78 if n & 1 else 0)
        rows.append(n)
    return rows


CRC_TABLE = table()


def crc32c(data: bytes, crc: int = 0) -> int:
    crc ^= 0xFFFFFFFF
    rows = CRC_TABLE
    for byte in data:
        crc = rows[(crc ^ byte) & 255] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def times(matrix: list[int], vector: int) -> int:
    total, i = 0, 0
    while vector:
        if vector & 1:
            total ^= matrix[i]
        vector >>= 1
        i += 1
    return total


def zeros_operators() -> list[list[int]]:
    """The effect of 2^k zero bytes on a checksum, as matrices over GF(2)."""
    matrix = [0x82F63B78] + [1 << i for i in range(31)]
    operators = []
    for k in range(64 + 3):
        if k >= 3:
            operators.append(matrix)
        matrix = [times(matrix, row) for row in matrix]
    return operators


OPERATORS = zeros_operators()


def combine(a: int, b: int, b_bytes: int) -> int:
    k = 0
    while b_bytes:
        if b_bytes & 1:
            a = times(OPERATORS[k], a)
        b_bytes >>= 1
        k += 1
    return a ^ b


def integer(data: bytes, at: int, size: int) -> int:
    return int.from_bytes(data[at : at + size], "little")


def pages_for(size: int) -> int:
    return -(-size // PAGE)


def order(tree: int, key: bytes) -> tuple[bytes, bytes]:
    return (key[:-12], key[-12:]) if tree in BY_REVISION else (key, b"")


class Cursor:
    """Reads consecutive fields. `name` identifies the data in errors."""

    def __init__(self, data: bytes, name: str, at: int = 0) -> None:
        self.data = data
        self.name = name
        self.at = at

    def has_more(self) -> bool:
        return self.at < len(self.data)

    def take(self, size: int) -> bytes:
        self.at += size
        need(self.at <= len(self.data), self.name, "ends within a field")
        return self.data[self.at - size : self.at]

    def integer(self, size: int) -> int:
        return integer(self.take(size), 0, size)

    def varint(self) -> int:
        number = 0
        for shift in range(0, 64, 7):
            byte = self.integer(1)
            number |= (byte & 127) << shift
            if byte < 128 and number < 1 << 64:
                return number
        raise FormatError(f"a varint of {self.name} exceeds 64 bits")

    def difference(self, previous: bytes) -> tuple[bytes, bool]:
        """Returns the bytes that a difference yields, and whether the key or value is large."""
        prefix = self.varint()
        suffix, large = divmod(self.varint(), 2)
        need(max(prefix, suffix) <= len(previous), "a prefix or suffix exceeds the previous cell in", self.name)
        middle = self.take(self.varint())
        return previous[:prefix] + middle + previous[len(previous) - suffix :], bool(large)


class Zstd:
    def __init__(self) -> None:
        buffer = (ctypes.c_char_p, ctypes.c_size_t)
        self.library = ctypes.CDLL("libzstd.so.1")
        self.library.ZSTD_createDCtx.restype = ctypes.c_void_p
        self.library.ZSTD_findFrameCompressedSize.argtypes = buffer
        self.library.ZSTD_findFrameCompressedSize.restype = ctypes.c_size_t
        self.library.ZSTD_decompress_usingDict.argtypes = [ctypes.c_void_p, *buffer, *buffer, *buffer]
        self.library.ZSTD_decompress_usingDict.restype = ctypes.c_size_t
        self.context = self.library.ZSTD_createDCtx()

    def decompress(self, frame: bytes, dictionary: bytes, size_max: int, name: str) -> bytes:
        # The library's error codes are larger than any length.
        need(self.library.ZSTD_findFrameCompressedSize(frame, len(frame)) == len(frame), name, "is not one zstd frame")
        output = ctypes.create_string_buffer(size_max)
        size = self.library.ZSTD_decompress_usingDict(
            self.context, output, size_max, frame, len(frame), dictionary, len(dictionary)
        )
        need(size <= size_max, "cannot decompress", name)
        return output.raw[:size]


class Version(NamedTuple):
    """A put, or a tombstone, whose other fields are 0. `size` is the length of the user's value."""

    revision: Revision
    is_put: bool = False
    create: int = 0
    number: int = 0
    size: int = 0
    lease: int = 0

    def continues(self, earlier: Version) -> bool:
        """Whether this version belongs to the same list as the one before it."""
        is_next = self.create == earlier.create and self.number == earlier.number + 1
        return earlier.is_put and (not self.is_put or (is_next and earlier.number % 16 != 0))


class VersionList(NamedTuple):
    """An entry of the index, with the oldest version first. An open list has no `closed_by`."""

    user_key: bytes
    closed_by: Revision | None
    versions: list[Version]

    def is_live(self) -> bool:
        return self.closed_by is None and self.versions[-1].is_put


def decode_puts(cursor: Cursor) -> list[Version]:
    """Decodes the puts of a list, newest first."""
    create = cursor.varint()
    number = cursor.varint()
    lease = 0
    puts: list[Version] = []
    while not puts or cursor.has_more():
        distance = cursor.varint()
        main = puts[-1].revision[0] - distance if puts else create + distance
        size, flags = divmod(cursor.varint(), 4)
        sub = 0
        if flags & 1:
            sub = cursor.varint()
            need(sub != 0, cursor.name, "stores a sub revision of 0")
        if flags & 2:
            changed = cursor.varint()
            need(changed != lease, cursor.name, "stores an unchanged lease")
            lease = changed
        puts.append(Version((main, sub), True, create, number - len(puts), size, lease))
    return puts


def decode_list(key: bytes, value: bytes) -> VersionList:
    name = f"list {key!r}"
    need(len(key) >= 13 and key[0] in (0, 1), "key of", name)
    need(any(key[-12:]) == (key[0] == 0), "revision in the key of", name)
    need(len(value) <= INLINE_VALUE_BYTES_MAX, name, "is large")

    cursor = Cursor(value, name)
    tombstone = cursor.varint()
    versions = [Version((tombstone, cursor.varint()))] if tombstone else []
    if cursor.has_more():
        versions += decode_puts(cursor)
    versions.reverse()

    need(versions, name, "has no versions")
    for earlier, later in pairwise(versions):
        need(earlier.revision < later.revision, "order of the versions in", name)
        need(later.continues(earlier), "revision", later.revision, "should have closed", name)
    return VersionList(key[1:-12], None if key[0] else struct.unpack(">QI", key[-12:]), versions)


def decode_revision(data: bytes) -> Revision:
    """Decodes etcd's format of a revision: main, an underscore, sub."""
    need(len(data) == 17 and data[8:9] == b"_", data, "is not a revision")
    return struct.unpack(">QxQ", data)


def decode_pair(key: bytes, value: bytes) -> tuple[bytes, Version]:
    """Returns the user key and version of an entry of tree 0, whose value is etcd's `mvccpb.KeyValue`."""
    revision = decode_revision(key[:17])
    need(key[17:] in (b"", b"t"), "key", key, "of tree 0")

    cursor = Cursor(value, f"revision {revision} of tree 0")
    strings = {1: b"", 5: b""}
    numbers = {2: 0, 3: 0, 4: 0, 6: 0}
    while cursor.has_more():
        tag, wire_type = divmod(cursor.varint(), 8)
        if wire_type == 2 and tag in strings:
            strings[tag] = cursor.take(cursor.varint())
        else:
            need(wire_type == 0 and tag in numbers, "unknown field", tag, "in", cursor.name)
            numbers[tag] = cursor.varint()
    user_key, user_value = strings.values()
    create, modified, number, lease = numbers.values()

    if key[17:]:
        return user_key, Version(revision)
    need(modified == revision[0] or not value, "mod revision in", cursor.name)
    return user_key, Version(revision, True, create, number, len(user_value), lease)


def check_closing(lists: list[VersionList]) -> dict[bytes, list[Version]]:
    """Checks the boundaries between the lists of each user key. Returns its versions, oldest first."""
    by_key: dict[bytes, list[VersionList]] = {}
    for item in lists:
        by_key.setdefault(item.user_key, []).append(item)

    for user_key, items in by_key.items():
        need(items[-1].closed_by is None, "key", user_key, "has no open list")
        for closed, following in pairwise(items):
            last = closed.versions[-1]
            closing = following.versions[0]
            name = f"the list of {user_key!r} that is closed by {closed.closed_by}"
            need(last.revision < closing.revision == closed.closed_by, name, "is followed by", closing.revision)
            need(not closing.continues(last), name, "should have continued")
    return {key: [version for item in items for version in item.versions] for key, items in by_key.items()}


def running_compaction(settings: dict[bytes, bytes]) -> int:
    """Returns the revision of the unfinished compaction in tree 3, or 0."""
    scheduled = settings.get(b"scheduledCompactRev")
    finished = settings.get(b"finishedCompactRev")
    if scheduled is None or (finished is not None and decode_revision(finished) >= decode_revision(scheduled)):
        return 0
    return decode_revision(scheduled)[0]


def check_index(trees: list[list[Entry]], current_revision: int) -> None:
    lists = [decode_list(*entry) for entry in trees[INDEX]]
    compaction = running_compaction(dict(trees[META]))
    unlisted = {decode_pair(*entry) for entry in trees[KEY]}
    for user_key, versions in check_closing(lists).items():
        need(versions[-1].revision[0] <= current_revision, "key", user_key, "is newer than the current revision")
        # Of the versions up to a compaction's revision, a read can ask only for the newest, and only if it is a put.
        obsolete = sum(version.revision[0] <= compaction for version in versions)
        if obsolete and versions[obsolete - 1].is_put:
            obsolete -= 1
        for version in versions[obsolete:]:
            need((user_key, version) in unlisted, "tree 0 lacks", version, "of key", user_key)
        unlisted.difference_update((user_key, version) for version in versions)
    need(not unlisted, "the index lacks", min(unlisted, default=None))

    leased = [item for item in lists if item.is_live() and item.versions[-1].lease]
    expected = {(struct.pack(">Q", item.versions[-1].lease) + item.user_key, b"") for item in leased}
    different = expected ^ set(trees[LEASE_KEYS])
    need(not different, "the lease keys and the index differ at", min(different, default=None))


def replay(entries: list[Entry], changes: list[Entry]) -> list[Entry]:
    """Returns the entries of the index, with its delta applied."""
    index = dict(entries)
    for key, value in changes:
        decode_list(key[1:], value)
        index[key[1:]] = value

    runs = {key[0] for key, _ in changes}
    need(runs == set(range(len(runs))) and len(runs) <= 255, "numbers of the delta runs:", sorted(runs))
    scale = min(max(-(-len(index) // (1 << 20)), 1), 8)
    need(len(changes) <= scale * 262144, "the delta has too many entries")
    need(sum(len(key) + len(value) for key, value in changes) <= scale * (32 << 20), "the delta has too many bytes")
    return sorted(index.items(), key=lambda entry: order(INDEX, entry[0]))


@dataclass
class Sums:
    count: int = 0
    size: int = 0
    crc: int = 0
    live_keys: int = 0
    total_size: int = 0
    live_size: int = 0

    def append(self, other: Sums) -> None:
        self.count += other.count
        self.size += other.size
        self.crc = combine(self.crc, other.crc, other.size)
        self.live_keys += other.live_keys
        self.total_size += other.total_size
        self.live_size += other.live_size


def sum_entries(tree: int, entries: list[Entry]) -> Sums:
    content = b"".join(key + value for key, value in entries)
    sums = Sums(len(entries), len(content), crc32c(content))
    if tree == INDEX:
        for entry in entries:
            item = decode_list(*entry)
            sums.total_size += sum(len(item.user_key) + version.size for version in item.versions)
            if item.is_live():
                sums.live_keys += 1
                sums.live_size += len(item.user_key) + item.versions[-1].size
    return sums


class Link(NamedTuple):
    page: int
    crc: int
    form: int
    sums: Sums

    def leaf_bytes(self) -> range:
        """The file offsets of an encoded leaf."""
        start = self.page * PAGE + (self.form & 0xFFF)
        return range(start, start + (self.form >> 12 & 0xFFF) + 1)

    def leaf_pages(self) -> range:
        return range(self.page, pages_for(self.leaf_bytes().stop))


def root_link(meta: bytes, tree: int) -> Link:
    page, crc, form, *fields = struct.unpack_from("<QIIQQI4xQ", meta, 192 + 48 * tree)
    sums = Sums(*fields)
    if tree == INDEX:
        sums.total_size = integer(meta, 1664, 8)
        sums.live_size = integer(meta, 1672, 8)
    return Link(page, crc, form, sums)


@dataclass
class Node:
    """A leaf or branch that is being read. The meta page is the parent of each root, and has no level."""

    name: str
    tree: int
    level: int | None
    generation: int
    # Its overflow extents by first page: their bytes, and the ranges that its cells refer to.
    extents: dict[int, tuple[bytes, list[range]]] = field(default_factory=dict)
    # The pages of its leaves, each with the generation that wrote it.
    leaf_pages: dict[int, int] = field(default_factory=dict)


def disjoint(ranges: list[range]) -> bool:
    return all(a.stop <= b.start for a, b in pairwise(sorted(ranges, key=lambda span: span.start)))


def check_node(node: Node, parent: Node, keys: list[bytes], bounds: Bounds) -> None:
    """Checks the rules that leaves and branches have in common."""
    need(node.tree == parent.tree, "tree of", node.name)
    need(parent.level is None or node.level == parent.level - 1, "level of", node.name)
    need(node.generation <= parent.generation, node.name, "is newer than", parent.name)

    ordered = [order(node.tree, key) for key in keys]
    need(all(a < b for a, b in pairwise(ordered)), "key order in", node.name)
    if keys:
        low, high = bounds
        need(low is None or order(node.tree, low) <= ordered[0], "first key of", node.name)
        need(high is None or ordered[-1] < order(node.tree, high), "last key of", node.name)

    for first, (_, parts) in node.extents.items():
        need(disjoint(parts), "parts of extent", first, "overlap")
        end = max(part.stop for part in parts)
        need(end <= 64 << 10 or len(parts) == 1, "extent", first, "has several parts and exceeds 64 KiB")


def check_cell_area(name: str, page: bytes, cells: list[range]) -> None:
    area = integer(page, 22, 2)
    need(cells, name, "is empty")
    need(32 + 6 * len(cells) <= area <= min(cell.start for cell in cells), "cell area of", name)
    need(disjoint(cells), "cells of", name, "overlap")
    need(sum(map(len, cells)) + integer(page, 24, 2) == PAGE - area, "dead bytes of", name)


def check_heads(name: str, page: bytes, separators: list[bytes]) -> None:
    prefix = integer(page, 28, 2)
    need(prefix <= 124, "length of the shared prefix of", name)
    stems = [key[:-12] if page[19] else key for key in separators]
    for slot, stem in enumerate(stems, 1):
        need(len(stem) >= prefix and stem[:prefix] == stems[0][:prefix], "shared prefix of", name)
        head = int.from_bytes(stem[prefix : prefix + 4].ljust(4, b"\0"), "big")
        need(integer(page, 32 + 6 * slot + 2, 4) == head, "head", slot, "of", name)


class Reader:
    def __init__(self, path: str) -> None:
        with open(path, "rb") as file:
            self.file = file.read()
        self.zstd = Zstd()
        self.reached: set[int] = set()
        self.compressed_values = 0
        self.scattered_extents = 0
        self.dictionaries = {0: b""}
        self.trees: list[list[Entry]] = [[] for _ in TREES]

    def pages(self, first: int, count: int) -> bytes:
        need((first + count) * PAGE <= len(self.file), "pages", first, count, "leave the file")
        return self.file[first * PAGE : (first + count) * PAGE]

    def claim(self, first: int, count: int) -> bytes:
        """Reads data pages for their only owner."""
        need(first // REGION == (first + count - 1) // REGION, "extent", first, "crosses a region boundary")
        need(first % REGION >= RESERVED, "page", first, "is reserved")
        for page in range(first, first + count):
            need(page not in self.reached, "page", page, "has two owners")
            self.reached.add(page)
        return self.pages(first, count)

    def claim_scattered(self, last: int, count: int, tag: int) -> bytes:
        """Reads the pages of a scattered extent for their only owner. Returns what precedes the page list."""
        list_bytes = 4 * count + 4
        tail = self.pages(last, 1)
        while len(tail) < list_bytes:
            tail = self.pages(integer(tail, len(tail) - 8 - 4 * (len(tail) // PAGE), 4), 1) + tail
        *numbers, checksum = struct.unpack(f"<{count + 1}I", tail[-list_bytes:])
        need(checksum == crc32c(tail[-list_bytes:-4]) and checksum % (1 << 24) == tag, "page list of extent", last)
        need(numbers == sorted(numbers) and numbers[-1] == last, "order of the pages of extent", last)

        self.scattered_extents += 1
        return b"".join(self.claim(page, 1) for page in numbers)[:-list_bytes]

    def meta(self) -> bytes:
        intact = []
        for slot in (0, 1):
            page = self.pages(slot, 1)
            if crc32c(page[:4092]) == integer(page, 4092, 4):
                need(page[:8] == b"TRILITH\0" and integer(page, 8, 4) == 4, "format of meta page", slot)
                need(integer(page, 12, 4) == PAGE and integer(page, 52, 4) == len(TREES), "meta page", slot)
                need(integer(page, 16, 8) < 1 << 63, "checkpoint of meta page", slot)
                intact.append(page)
        need(intact, "no meta page is intact")
        return max(intact, key=lambda page: integer(page, 16, 8))

    def read(self) -> None:
        meta = self.meta()
        checkpoint = integer(meta, 16, 8)
        counters = struct.unpack_from("<16Q", meta, 64)
        print("checkpoint", checkpoint)
        print("applied", integer(meta, 24, 8), integer(meta, 32, 8))
        for number, counter in enumerate(counters):
            print("counter", number, counter)
        need(max(counters[:2]) <= 1 << 62, "a revision counter exceeds 2^62")

        self.read_dictionaries(meta)
        roots = [root_link(meta, tree) for tree in range(len(TREES))]
        for tree, root in enumerate(roots):
            if root != Link(0, 0, 0, Sums()):
                self.subtree(root, Node("the meta page", tree, None, checkpoint), (None, None))
        self.check_bitmaps(meta, may_leak=counters[2] != 0)
        self.check_spare_meta(meta)
        print("compressed", self.compressed_values)
        print("scattered", self.scattered_extents)
        print("changes", len(self.trees[DELTA]))

        self.trees[INDEX] = replay(self.trees[INDEX], self.trees[DELTA])
        check_index(self.trees, counters[0])
        for tree, entries in enumerate(self.trees[:DELTA]):
            sums = sum_entries(tree, entries) if tree == INDEX else roots[tree].sums
            digest = hashlib.sha256()
            for key, value in entries:
                digest.update(struct.pack("<I", len(key)) + key)
                digest.update(struct.pack("<II", len(value), crc32c(value)))
            print("tree", TREES[tree], sums.count, sums.size, sums.crc, sums.live_keys, digest.hexdigest())
        print("pages", len(self.reached))

    def read_dictionaries(self, meta: bytes) -> None:
        for at in range(1680, 1680 + 15 * 24, 24):
            size, crc, number = struct.unpack_from("<II2xB", meta, at + 12)
            if number == 0:
                break
            need(number <= 15 and number not in self.dictionaries and 0 < size <= 112 << 10, "dictionary", number)
            # The distance between the copies is not checked, because an image may leave them close together.
            for copy in (0, 6):
                self.dictionaries[number] = self.claim(integer(meta, at + copy, 6), pages_for(size))[:size]
                need(crc32c(self.dictionaries[number]) == crc, "checksum of dictionary", number)
        print("dictionaries", len(self.dictionaries) - 1)

    def subtree(self, link: Link, parent: Node, bounds: Bounds) -> None:
        """Verifies a subtree against its link, and appends its entries to `trees`."""
        found = self.leaf(link, parent, bounds) if link.form & FORM_ENCODED else self.branch(link, parent, bounds)
        need(found == link.sums, "the link from", parent.name, "to page", link.page, "has", link.sums, "for", found)

    def branch(self, link: Link, parent: Node, bounds: Bounds) -> Sums:
        name = f"branch {link.page}"
        page = self.claim(link.page, 1)
        node = Node(name, page[18], page[17], integer(page, 8, 8))
        need(crc32c(page) == link.crc, "checksum of", name)
        need(integer(page, 0, 8) == link.page, "page number of", name)
        need(page[16] == 2 and node.level != 0, "kind of", name)
        need(page[19] == (node.tree in BY_REVISION), "order of", name)

        cells = []
        keys = []
        children = []
        for slot in range(integer(page, 20, 2)):
            start = integer(page, 32 + 6 * slot, 2)
            cursor = Cursor(page, name, start)
            key, child = self.branch_cell(node, cursor)
            cells.append(range(start, cursor.at))
            keys.append(key)
            children.append(child)

        separators = keys[1:]
        check_cell_area(name, page, cells)
        need(not keys[0], "the first cell of", name, "has a key")
        check_heads(name, page, separators)
        check_node(node, parent, separators, bounds)

        sums = Sums()
        for child, child_bounds in zip(children, pairwise([bounds[0], *separators, bounds[1]])):
            self.subtree(child, node, child_bounds)
            sums.append(child.sums)

        if node.level == 1:
            leaves = [child.leaf_bytes() for child in children]
            need(disjoint(leaves), "leaves of", name, "overlap")
            spare = len(node.leaf_pages) - pages_for(sum(map(len, leaves)))
        else:
            spare = sum(child.form for child in children)
        need(spare == link.form, name, "has", spare, "spare pages, but its link says", link.form)
        return sums

    def branch_cell(self, node: Node, cursor: Cursor) -> tuple[bytes, Link]:
        flags = cursor.integer(1)
        need(flags & ~1 == (8 | 4 if node.tree == INDEX else 8), "flags", flags, "in", node.name)
        key_size = cursor.integer(2)
        page = cursor.integer(6)
        crc = cursor.integer(4)
        sums = Sums(cursor.integer(6), cursor.integer(6), cursor.integer(4), cursor.integer(6))
        form = cursor.integer(4)
        if flags & 4:
            sums.total_size = cursor.integer(6)
            sums.live_size = cursor.integer(6)
        is_large = bool(flags & 1)
        key = cursor.take(key_size + (REFERENCE_BYTES if is_large else 0))
        return self.key(node, key, is_large), Link(page, crc, form, sums)

    def leaf_body(self, link: Link, parent: Node) -> tuple[Node, bytes]:
        """Verifies the stored bytes of a leaf, and returns its uncompressed body."""
        span = link.leaf_bytes()
        name = f"the leaf at offset {span.start % PAGE} of page {link.page}"
        stored = self.file[span.start : span.stop]
        need(link.form >> 24 & 63 == 0, "unknown bits in the form of", name)
        need(crc32c(stored) == link.crc, "checksum of", name)
        need(stored[:2] == b"\xf5\x4c", "magic of", name)
        need(integer(stored, 2, 2) == len(stored) == len(span) >= 20, "length of", name)
        need(stored[5] in (0, 1), "flags of", name)
        seal = zlib.crc32(struct.pack("<Q", span.start) + stored[:-4])
        need(seal == integer(stored, len(stored) - 4, 4), "seal of", name)
        node = Node(name, stored[4], 0, integer(stored, 8, 4))

        # Only siblings share a page. They have one generation, since a checkpoint never adds to a page in use.
        for page in link.leaf_pages():
            if page not in parent.leaf_pages:
                self.claim(page, 1)
                parent.leaf_pages[page] = node.generation
            need(parent.leaf_pages[page] == node.generation, "page", page, "has leaves of two generations")

        if not stored[5]:
            return node, stored[16:-4]
        frame = stored[16:-4]
        body = self.zstd.decompress(frame, b"", BODY_BYTES_MAX, name)
        need(len(body) - len(frame) >= len(body) // 4, "compression saves less than a quarter of", name)
        return node, body

    def leaf(self, link: Link, parent: Node, bounds: Bounds) -> Sums:
        node, body = self.leaf_body(link, parent)
        cursor = Cursor(body, node.name)
        entries = []
        key = b""
        value = b""
        page_bytes = 32
        while cursor.has_more():
            key, key_is_large = cursor.difference(key)
            value, value_is_large = cursor.difference(value)
            # A slot has 6 bytes, and the header of a cell has 5.
            page_bytes += 6 + 5 + len(key) + len(value)
            need(page_bytes <= PAGE, "cells of", node.name, "do not fit into a tree page")
            entries.append((self.key(node, key, key_is_large), self.value(node, value, value_is_large)))

        need(entries, node.name, "is empty")
        need(bool(link.form & FORM_LARGE) == bool(node.extents), "bit 30 in the form of", node.name)
        check_node(node, parent, [key for key, _ in entries], bounds)
        self.trees[node.tree] += entries
        return sum_entries(node.tree, entries)

    def key(self, node: Node, inline: bytes, is_large: bool) -> bytes:
        key = inline
        if is_large:
            key = self.large(node, inline[128:], is_value=False)
            need(key[:128] == inline[:128], "beginning of a large key in", node.name)
        need(is_large == (len(key) > INLINE_KEY_BYTES_MAX), "flag of a key of", len(key), "bytes in", node.name)
        return key

    def value(self, node: Node, inline: bytes, is_large: bool) -> bytes:
        value = self.large(node, inline, is_value=True) if is_large else inline
        need(is_large == (len(value) > INLINE_VALUE_BYTES_MAX), "flag of a value in", node.name)
        return value

    def large(self, node: Node, reference: bytes, is_value: bool) -> bytes:
        need(len(reference) == REFERENCE_BYTES, "length of a reference in", node.name)
        first = integer(reference, 0, 6)
        pages = integer(reference, 6, 2)
        at = integer(reference, 8, 3)
        is_scattered = bool(integer(reference, 0, 4) >> 31)
        if is_scattered:
            first = integer(reference, 0, 4) - (1 << 31)
            at = 8 * integer(reference, 4, 2)
        dictionary, stored_size, size, stored_crc, crc = struct.unpack_from("<B4I", reference, 11)
        name = f"the part at offset {at} of extent {first}"
        need(0 < stored_size <= size <= 64 << 20 and at % 8 == 0, "reference to", name)

        if first not in node.extents:
            tag = integer(reference, 8, 3)
            content = self.claim_scattered(first, pages, tag) if is_scattered else self.claim(first, pages)
            node.extents[first] = (content, [])
        extent, parts = node.extents[first]
        list_bytes = 4 * pages + 4 if is_scattered else 0
        need(len(extent) + list_bytes == pages * PAGE, "two lengths of extent", first)
        need(at + stored_size <= len(extent), "end of", name)
        parts.append(range(at, at + stored_size))
        stored = extent[at : at + stored_size]
        found = crc32c(stored)
        need(stored_crc in (found, found ^ zlib.crc32(stored)), "checksum of", name)
        if stored_size == size:
            need(crc == found and dictionary == 0, "reference to", name, "which is not compressed")
            return stored

        need(is_value, name, "is a compressed key")
        need(size - stored_size >= size // 8, "compression saves less than an eighth of", name)
        need(dictionary in self.dictionaries, "unknown dictionary", dictionary, "of", name)
        if dictionary:
            need(node.tree == KEY and size <= 64 << 10, name, "must not use a dictionary")
        else:
            need(size >= 1024, name, "is too short to be compressed without a dictionary")
        value = self.zstd.decompress(stored, self.dictionaries[dictionary], size, name)
        need(len(value) == size and crc32c(value) == crc, "length or checksum of", name, "after decompression")
        self.compressed_values += 1
        return value

    def bitmap_words(self, meta: bytes, region: int) -> bytes:
        slot = meta[2048 + region // 8] >> region % 8 & 1
        bitmap = self.pages(region * REGION + (4 if slot else 2), 2)
        need(bitmap[:8] == b"TRILBITS" and integer(bitmap, 16, 4) == region, "bitmap of region", region)
        need(integer(bitmap, 8, 8) <= integer(meta, 16, 8), "checkpoint of bitmap", region)
        need(crc32c(bitmap[:20] + bitmap[24:]) == integer(bitmap, 20, 4), "checksum of bitmap", region)
        return bitmap[32 : 32 + REGION // 8]

    def check_bitmaps(self, meta: bytes, may_leak: bool) -> None:
        regions = integer(meta, 48, 4)
        need(1 <= regions <= 16352, "number of regions:", regions)
        words = b"".join(self.bitmap_words(meta, region) for region in range(regions))
        need(crc32c(words) == integer(meta, 56, 4), "checksum of the bitmaps in the meta page")

        used = {page for page in range(regions * REGION) if words[page // 8] >> page % 8 & 1}
        reserved = {region * REGION + page for region in range(regions) for page in range(RESERVED)}
        expected = self.reached | reserved
        need(expected <= used, "the bitmaps lack pages", sorted(expected - used)[:10])
        need(may_leak or used == expected, "the bitmaps have unreachable pages", sorted(used - expected)[:10])

        high_water = integer(meta, 40, 8)
        need(max(used) + 1 == high_water <= len(self.file) // PAGE, "high water", high_water)
        need(max(used - reserved, default=0) // REGION == regions - 1, "the last region has no used data page")

    def check_spare_meta(self, meta: bytes) -> None:
        """Checks the spare meta page of this checkpoint, which may have been omitted or overwritten."""
        for number in range(63, len(self.file) // PAGE, 64):
            page = self.pages(number, 1)
            if page[:24] == meta[:24] and crc32c(page[:4092]) ^ number == integer(page, 4092, 4):
                need(page[:4092] == meta[:4092], "spare meta page", number, "differs from the meta page")
                need(number >= integer(meta, 40, 8), "spare meta page", number, "is below the high-water mark")
                print("spare", number)


if __name__ == "__main__":
    try:
        Reader(sys.argv[1]).read()
    except FormatError as error:
        sys.exit(f"{sys.argv[1]}: {error}")
