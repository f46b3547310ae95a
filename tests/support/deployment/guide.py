"""What an operator reads: the sections of docs/admin/recovery.md, and the text that `dfs admin recover` prints."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

from tests.support.manual.pages import examples_in

DOCS = Path(__file__).parents[3] / "docs"
GUIDE = DOCS / "admin/recovery.md"
SERVERS_GUIDE = DOCS / "admin/servers.md"
BACKUP_GUIDE = DOCS / "admin/backup.md"
BACKUP_REFERENCE = DOCS / "reference/backup.md"
PUSH_CHANGES = DOCS.parent / "deploy/push-changes.sh"


def table_sections() -> list[str]:
    """Return the anchor that each row of the first table links to."""
    table = GUIDE.read_text("utf-8").split("\n\n")[1]
    return [re.search(r"\]\([\w.]*#([\w-]+)\)", row)[1] for row in table.splitlines()[2:]]


def blocks(anchor: str, page: Path = GUIDE) -> list[list[str]]:
    """Return the command lines of each `sh` or `console` block between the heading with this anchor and the next."""
    _, *parts = re.split(r"^##+ (.*)\n", page.read_text("utf-8"), flags=re.MULTILINE)
    anchors = [re.sub(r"[^\w -]", "", title).lower().replace(" ", "-") for title in parts[::2]]
    found = re.findall(r" *```(?:sh|console)\n.*?\n *```", parts[1::2][anchors.index(anchor)], re.DOTALL)
    return [_command_lines(block) for block in found]


def push_changes_examples() -> list[str]:
    """Return the indented blocks in the comment of deploy/push-changes.sh."""
    found = re.findall(r"(?:^#     .*\n)+", PUSH_CHANGES.read_text("utf-8"), re.MULTILINE)
    return [textwrap.dedent(re.sub(r"(?m)^#", "", block)) for block in found]


def _command_lines(block: str) -> list[str]:
    if examples := examples_in(block):
        return [re.sub(r"\\\n *", "", example.command) for example in examples]
    return [line.strip() for line in block.splitlines()[1:-1]]


@dataclass(frozen=True)
class Command:
    host: str
    line: str


@dataclass(frozen=True)
class Advice:
    """The output of `dfs admin recover`, `restore` or `import`."""

    text: str

    @property
    def copies(self) -> dict[str, tuple[str, str]]:
        """The kind and the state of each copy in the table."""
        rows = re.findall(r"^(\S+)  +(\w+(?: master)?)  +\S+  +\d+  (\w[\w ]*)$", self.text, re.MULTILINE)
        return {name: (kind, state) for name, kind, state in rows}

    def state_of(self, name: str) -> str:
        return self.copies[name][1]

    @property
    def first(self) -> list[Command]:
        """The commands that are printed outside the numbered steps."""
        return _commands(re.split(r"^1\. ", self.text, flags=re.MULTILINE)[0])

    @property
    def steps(self) -> list[list[Command]]:
        return [_commands(step) for step in re.split(r"^\d+\. ", self.text, flags=re.MULTILINE)[1:]]

    @property
    def commands(self) -> list[Command]:
        """The commands of all numbered steps."""
        return [command for step in self.steps for command in step]


def _commands(text: str) -> list[Command]:
    found, host = [], None
    for line in text.splitlines():
        if machine := re.fullmatch(r" +on (this machine|\S+)(?: \(this machine\))?:", line):
            host = machine[1]
        elif line.startswith("    "):
            assert host, f"no machine is named for `{line.strip()}`"
            found.append(Command(host, line.strip()))
    return found
