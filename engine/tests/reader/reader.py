#!/usr/bin/env python3
"""Reads a store's file by docs/format.md alone; shares no code with the engine.

    reader.py FILE

Verifies the newest checkpoint: checksums, page headers, cells, key order, heads, sums, extent ownership, and that the
bitmaps have exactly the reachable pages. Prints a summary of each tree, or exits with code 1 at the first violation.
Compressed values are decompressed if the zstd command is installed. Otherwise only their stored bytes are verified.
"""

import hashlib
import shutil
import struct
import subprocess
import sys
import tempfile

PAGE = 4096
REGION = 32768
RESERVED = 6
TREES = ["key", "index", "lease keys", "meta", "lease", "alarm", "auth", "authUsers", "authRoles", "members",
         "members_removed", "cluster", "index delta"]
INDEX = 1
DELTA = 12
BY_REVISION = (INDEX, DELTA)


class FormatError(Exception):
    pass


def need(true, *what):
    if not true:
        raise FormatError(" ".join(str(w) for w in what))


def table():
    rows = []
    for n in range(256):
        for _ in range(8):
            n = n >> 1 ^ (0x82F63B78 if n & 1 else 0)
        rows.append(n)
    return rows


CRC_TABLE = table()


def crc32c(data, crc=0):
    crc ^= 0xFFFFFFFF
    rows = CRC_TABLE
    for byte in data:
        crc = rows[(crc ^ byte) & 255] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def times(matrix, vector):
    total, i = 0, 0
    while vector:
        if vector & 1:
            total ^= matrix[i]
        vector >>= 1
        i += 1
    return total


def zeros_operators():
    """The effect of 2^k zero bytes on a checksum, as matrices over GF(2)."""
    matrix = [0x82F63B78] + [1 << i for i in range(31)]
    operators = []
    for k in range(64 + 3):
        if k >= 3:
            operators.append(matrix)
        matrix = [times(matrix, row) for row in matrix]
    return operators


OPERATORS = zeros_operators()


def combine(a, b, b_bytes):
    k = 0
    while b_bytes:
        if b_bytes & 1:
            a = times(OPERATORS[k], a)
        b_bytes >>= 1
        k += 1
    return a ^ b


class Sums:
    def __init__(self, count=0, size=0, crc=0, live=0, sizes=(0, 0)):
        """`sizes`: total and live, or None if they are unknown."""
        self.all, self.sizes = (count, size, crc, live), sizes

    def then(self, other):
        (c1, s1, r1, l1), (c2, s2, r2, l2) = self.all, other.all
        sizes = self.sizes and other.sizes and (self.sizes[0] + other.sizes[0], self.sizes[1] + other.sizes[1])
        return Sums(c1 + c2, s1 + s2, combine(r1, r2, s2), l1 + l2, sizes)


def integer(data, at, size, signed=False):
    return int.from_bytes(data[at:at + size], "little", signed=signed)


class Part:
    """A key or value: its bytes (None if it is compressed), its length and its checksum."""

    def __init__(self, data, size, crc, stored=None):
        self.data, self.size, self.crc, self.stored = data, size, crc, stored

    def sums(self):
        return Sums(0, self.size, self.crc)


def short(data):
    return Part(data, len(data), crc32c(data))


def index_value(key, data):
    """The sums of an inline value of the index."""
    own, previous, sizes = data[-1] & 7, data[-1] >> 3 & 7, None
    if data[-1] & 128:
        end, user_key = len(data) - 1 - own - previous, key.size - 12
        total = user_key + integer(data, end, own)
        replaced = user_key + integer(data, end + own, previous) if data[0] in (0, 2) else 0
        if data[0] in (1, 3) or not data[-1] & 64:
            sizes = (total, (total if data[0] < 2 else 0) - replaced)
        data = data[:end]
    return Sums(0, len(data), crc32c(data), {1: 1, 2: -1}.get(data[0], 0), sizes)


class Reader:
    def __init__(self, path):
        with open(path, "rb") as file:
            self.file = file.read()
        self.reached = set()
        self.compressed = {}
        self.dictionaries = {0: b""}

    def pages(self, first, count):
        need(first >= RESERVED and (first + count) * PAGE <= len(self.file), "pages", first, count, "leave the file")
        need(first // REGION == (first + count - 1) // REGION, "extent", first, "crosses a region boundary")
        need(first % REGION >= RESERVED, "page", first, "is reserved")
        for page in range(first, first + count):
            need(page not in self.reached, "page", page, "is reached twice")
            self.reached.add(page)
        return self.file[first * PAGE:(first + count) * PAGE]

    def meta(self):
        whole = []
        for slot in (0, 1):
            page = self.file[slot * PAGE:(slot + 1) * PAGE]
            if crc32c(page[:4092]) == integer(page, 4092, 4):
                need(page[:8] == b"TRILITH\0" and integer(page, 8, 4) in (2, 3), "format of meta page", slot)
                need(integer(page, 12, 4) == PAGE and integer(page, 52, 4) == len(TREES), "meta page", slot)
                whole.append(page)
        need(whole, "no meta page is intact")
        return max(whole, key=lambda page: integer(page, 16, 8))

    def read(self):
        meta = self.meta()
        print("checkpoint", integer(meta, 16, 8))
        print("applied", integer(meta, 24, 8), integer(meta, 32, 8))
        for n in range(16):
            print("counter", n, integer(meta, 64 + 8 * n, 8))
        self.read_dictionaries(meta)
        trees = []
        for number, name in enumerate(TREES):
            root = meta[192 + 48 * number:192 + 48 * (number + 1)]
            page, check = integer(root, 0, 8), integer(root, 8, 8)
            sums = Sums(integer(root, 16, 8), integer(root, 24, 8), integer(root, 32, 4),
                        integer(root, 40, 8, signed=True))
            self.entries = []
            if page == 0:
                need(not any(root), "root of the empty tree", name)
            else:
                found = self.node(number, page, check, None, None, None)
                need(found.all == sums.all, "sums of tree", name, sums.all, found.all)
            trees.append((name, sums.all, self.entries))
        self.bitmaps(meta)
        self.decompress()
        changes = trees.pop()[2]
        print("changes", len(changes))
        if changes:
            trees[INDEX] = self.replay(trees[INDEX][2], changes)
        for name, sums, entries in trees:
            digest = hashlib.sha256()
            for key, value in entries:
                digest.update(struct.pack("<I", key.size) + key.data)
                digest.update(struct.pack("<II", value.size, value.crc))
            print("tree", name.replace(" ", "_"), *sums, digest.hexdigest())
        print("pages", len(self.reached))

    def read_dictionaries(self, meta):
        for at in range(1680, 1680 + 15 * 24, 24):
            size, crc, number = integer(meta, at + 12, 4), integer(meta, at + 16, 4), meta[at + 22]
            if number == 0:
                break
            need(number <= 15 and number not in self.dictionaries and 0 < size <= 112 << 10, "dictionary", number)
            for copy in (0, 6):
                self.dictionaries[number] = self.pages(integer(meta, at + copy, 6), -(-size // PAGE))[:size]
                need(crc32c(self.dictionaries[number]) == crc, "checksum of dictionary", number)
        print("dictionaries", len(self.dictionaries) - 1)

    def replay(self, entries, changes):
        index = {key.data: (key, value) for key, value in entries}
        run = 0
        for key, value in changes:
            need(key.data[0] in (run, run + 1), "run", key.data[0], "follows run", run)
            run = key.data[0]
            index[key.data[1:]] = (short(key.data[1:]), value)
        entries = sorted(index.values(), key=lambda entry: order(INDEX, entry[0].data))
        self.entries = []
        sums = self.leaf(INDEX, [key for key, _ in entries], [value for _, value in entries])
        return TREES[INDEX], sums.all, self.entries

    def node(self, tree, number, check, level, low, high):
        page = self.pages(number, 1)
        need(crc32c(page) == check, "checksum of page", number)
        need(integer(page, 0, 8) == number, "number of page", number)
        kind = page[16]
        need(kind == (1 if page[17] == 0 else 2), "kind of page", number)
        need(level is None or page[17] == level, "level of page", number)
        need(page[18] == tree, "tree of page", number)
        need(page[19] == (1 if tree in BY_REVISION else 0), "order of page", number)
        cells, area, dead, prefix = (integer(page, at, 2) for at in (20, 22, 24, 28))
        need(cells > 0 and 32 + 6 * cells <= area <= PAGE and prefix <= 124, "header of page", number)
        taken, extents, keys, values, children = [], {}, [], [], []
        for i in range(cells):
            at = integer(page, 32 + 6 * i, 2)
            end, key, rest = self.cell(page, at, kind, extents)
            taken.append((at, end))
            keys.append(key)
            (values if kind == 1 else children).append(rest)
        self.filled(number, area, dead, taken)
        self.heads(number, page, kind, prefix, keys)
        for before, after in zip(keys[kind - 1:], keys[kind:]):
            need(order(tree, before.data) < order(tree, after.data), "keys of page", number)
        if kind == 1:
            need(low is None or order(tree, low) <= order(tree, keys[0].data), "first key of page", number)
            need(high is None or order(tree, keys[-1].data) < order(tree, high), "last key of page", number)
            return self.leaf(tree, keys, values)
        need(keys[0].size == 0, "first key of branch", number)
        sums = Sums()
        for i, (child, check, expected) in enumerate(children):
            bounds = keys[i].data if i else low, keys[i + 1].data if i + 1 < cells else high
            found = self.node(tree, child, check, page[17] - 1, *bounds)
            need(found.all == expected.all, "sums of page", child, expected.all, found.all)
            need(expected.sizes in (None, found.sizes), "sizes of page", child, expected.sizes, found.sizes)
            sums = sums.then(found)
        return sums

    def leaf(self, tree, keys, values):
        sums = Sums()
        for key, value in zip(keys, values):
            of_value = index_value(key, value.data) if tree == INDEX else value.sums()
            sums = sums.then(key.sums()).then(of_value).then(Sums(1))
            self.entries.append((key, value))
        return sums

    def cell(self, page, at, kind, extents):
        flags, size = page[at], integer(page, at + 1, 2)
        need(flags & ~(3 if kind == 1 else 5 if page[18] == INDEX else 1) == 0, "flags", flags)
        key_at = at + (5 if kind == 1 else 47 if flags & 4 else 35)
        end = key_at + size
        key = short(page[key_at:end])
        if flags & 1:
            need(size == 128, "beginning of a large key", size)
            whole = self.large(page[end:end + 28], 960, extents)
            need(whole.data is not None and whole.data[:128] == key.data, "large key")
            key, end = whole, end + 28
        else:
            need(size <= 960, "short key", size)
        if kind == 2:
            sums = Sums(integer(page, at + 13, 6), integer(page, at + 19, 6), integer(page, at + 25, 4),
                        integer(page, at + 29, 6, signed=True), None)
            if flags & 4 and integer(page, at + 35, 6) != (1 << 48) - 1:
                sums.sizes = (integer(page, at + 35, 6), integer(page, at + 41, 6, signed=True))
            return end, key, (integer(page, at + 3, 6), integer(page, at + 9, 4), sums)
        size = integer(page, at + 3, 2)
        if flags & 2:
            need(size == 0, "bytes of a large value in the cell", size)
            return end + 28, key, self.large(page[end:end + 28], 512, extents)
        need(size <= 512, "short value", size)
        return end + size, key, short(page[end:end + size])

    def large(self, reference, inline, extents):
        """`extents`: those of the page so far, by first page: bytes, and what is referred to."""
        first, pages = integer(reference, 0, 6), integer(reference, 6, 2)
        at, dictionary = integer(reference, 8, 3), reference[11]
        stored, size, stored_crc, crc = (integer(reference, n, 4) for n in (12, 16, 20, 24))
        need(dictionary in self.dictionaries, "unknown dictionary", dictionary)
        if first not in extents:
            extents[first] = (self.pages(first, pages), [])
        data, parts = extents[first]
        need(len(data) == pages * PAGE, "two lengths of extent", first)
        need(inline < size <= 64 << 20 and 0 < stored <= size and at % 8 == 0, "reference into extent", first)
        need(at + stored <= len(data), "end of a large part in extent", first)
        need(all(at + stored <= a or b <= at for a, b in parts), "parts of extent", first, "overlap")
        parts.append((at, at + stored))
        data = data[at:at + stored]
        need(crc32c(data) == stored_crc, "checksum in extent", first)
        if stored == size:
            need(crc == stored_crc and dictionary == 0, "reference to a part that is not compressed")
            return Part(data, size, crc)
        need(inline == 512 and (size >= 1024 or dictionary), "a key or short value is compressed")
        part = Part(None, size, crc, data)
        self.compressed.setdefault(dictionary, []).append(part)
        return part

    def decompress(self):
        zstd = shutil.which("zstd")
        print("compressed", sum(len(parts) for parts in self.compressed.values()))
        if not zstd:
            return
        for number, parts in self.compressed.items():
            with tempfile.NamedTemporaryFile(buffering=0) as dictionary:
                dictionary.write(self.dictionaries[number])
                command = [zstd, "-dcq"] + (["-D", dictionary.name] if number else [])
                frames = b"".join(part.stored for part in parts)
                data = subprocess.run(command, input=frames, stdout=subprocess.PIPE, check=True).stdout
            at = 0
            for part in parts:
                need(crc32c(data[at:at + part.size]) == part.crc, "checksum of a compressed value")
                at += part.size
            need(at == len(data), "bytes of the compressed values", at, len(data))

    @staticmethod
    def filled(number, area, dead, taken):
        taken.sort()
        need(taken[0][0] >= area and taken[-1][1] <= PAGE, "cells of page", number)
        need(all(a[1] <= b[0] for a, b in zip(taken, taken[1:])), "cells of page", number, "overlap")
        need(sum(b - a for a, b in taken) + dead == PAGE - area, "dead bytes of page", number)

    @staticmethod
    def heads(number, page, kind, prefix, keys):
        stems = [key.data[:len(key.data) - min(12, len(key.data))] if page[19] else key.data for key in keys]
        before = 0
        for i in range(kind - 1, len(keys)):
            need(stems[i][:prefix] == stems[kind - 1][:prefix] and len(stems[i]) >= prefix, "prefix of page", number)
            head = integer(page, 32 + 6 * i + 2, 4)
            need(head == int.from_bytes(stems[i][prefix:prefix + 4].ljust(4, b"\0"), "big"), "head in page", number)
            need(head >= before, "heads of page", number)
            before = head

    def bitmaps(self, meta):
        regions, high = integer(meta, 48, 4), integer(meta, 40, 8)
        used = set()
        for region in range(regions):
            slot = meta[2048 + region // 8] >> region % 8 & 1
            first = region * REGION + (4 if slot else 2)
            bitmap = self.file[first * PAGE:(first + 2) * PAGE]
            need(bitmap[:8] == b"TRILBITS" and integer(bitmap, 16, 4) == region, "bitmap of region", region)
            need(integer(bitmap, 8, 8) <= integer(meta, 16, 8), "checkpoint of bitmap", region)
            need(crc32c(bitmap[:20] + bitmap[24:]) == integer(bitmap, 20, 4), "checksum of bitmap", region)
            for n in range(REGION):
                if integer(bitmap, 32 + n // 64 * 8, 8) >> n % 64 & 1:
                    used.add(region * REGION + n)
            need(all(region * REGION + n in used for n in range(RESERVED)), "pages reserved in region", region)
            used -= {region * REGION + n for n in range(RESERVED)}
        need(used == self.reached, "bitmaps and pages reached differ:", sorted(used ^ self.reached)[:10])
        need(max(used, default=0) < high <= len(self.file) // PAGE, "high water", high)


def order(tree, key):
    return (key[:-12], key[-12:]) if tree in BY_REVISION else (key, b"")


if __name__ == "__main__":
    try:
        Reader(sys.argv[1]).read()
    except FormatError as error:
        sys.exit(f"{sys.argv[1]}: {error}")
