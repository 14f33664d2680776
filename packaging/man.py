"""man.py PROGRAM VERSION: prints a man page with the --help of a program and of all its commands."""

import os
import re
import subprocess
import sys
import time

SUMMARIES = {
    "etcd": "run a member of an etcd cluster",
    "etcdctl": "command-line client for etcd clusters",
    "etcdutl": "work on the data directories and snapshots of an etcd cluster",
    "benchmark": "load generator for etcd clusters",
}
ESCAPES = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", "^": r"\(ha", "~": r"\(ti"}
# The tools describe a flag on the same line. The server indents it by two spaces, and describes it below.
FLAG = re.compile(r"(?:  | {6}(?=\S.*  ))((?:-\w, )?--\S.*?)(?: {2,}(.*))?")
FEATURE_GATE = re.compile(r" +[A-Z]\w+=(true|false)")
COMMAND = re.compile(r"  ([a-z][\w-]*)(?: +(.*))?")
HEADING = re.compile(r"[A-Z][\w ,-]{,40}(:|commands)")


def escape(text):
    return r"\&" + "".join(ESCAPES.get(c, c) if c.isascii() else rf"\[u{ord(c):04X}]" for c in text)


def convert(text):
    """Returns a help text as lines of roff, and the commands that it lists."""
    roff, commands = [], []
    lists_commands = in_item = False
    for line in text.expandtabs(4).splitlines():
        command = lists_commands and COMMAND.fullmatch(line)
        if command:
            commands.append([command[1]])
        elif usage := re.fullmatch(r"  etcd ([a-z -]+) \[flags\]", line):
            commands.append(usage[1].split())

        if item := command or FLAG.fullmatch(line):
            roff += [".TP", rf"\fB{escape(item[1])}\fR"] + ([escape(item[2])] if item[2] else [])
            in_item = True
        elif FEATURE_GATE.fullmatch(line):
            roff += [".IP", escape(line.strip()), ".br"]
        elif in_item and line.startswith("   "):
            roff.append(escape(line.strip()))
        else:
            if in_item or not line.strip():
                roff.append(".PP")
            in_item = False
            if HEADING.fullmatch(line):
                lists_commands = line.lower().rstrip(":").endswith("commands")
                roff += [rf"\fB{escape(line)}\fR", ".br"]
            elif line.startswith(" "):
                roff += [".RS 2", escape(line.strip()), ".RE"]
            elif line:
                roff.append(escape(line))
    return roff, commands


def describe(program, words, parent_help=None):
    # `etcdctl options` prints the global flags.
    arguments = words if words == ["options"] else [*words, "--help"]
    # An unsupported command fails with an explanation, which serves as its help.
    result = subprocess.run([program, *arguments], capture_output=True, check=not words, env={}, encoding="utf-8")
    text = result.stdout + result.stderr
    if text == parent_help:
        return
    roff, commands = convert(text)
    if words:
        print(".SS", escape(" ".join([os.path.basename(program), *words])))
    print(*roff, sep="\n")
    for command in commands:
        if command not in (words, ["help"]):
            describe(program, words + command, text)


def main(program, version):
    name = os.path.basename(program)
    date = time.strftime("%F", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"])))
    print(f'.TH {name.upper()} 1 {date} "Trilith {version}"', ".nh", ".ad l", sep="\n")
    print(".SH NAME", rf"{name} \- {SUMMARIES[name]}", ".SH DESCRIPTION", sep="\n")
    describe(program, [])
    print(".SH SEE ALSO", *(f".BR {other} (1)," for other in SUMMARIES if other != name), sep="\n")
    print(".I /usr/share/doc/trilith")


main(*sys.argv[1:])
