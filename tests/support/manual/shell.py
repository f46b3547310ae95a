"""Type the examples of a page into one shell, on a terminal of 80 columns.

The shell has its own network, mount and PID namespaces, so the examples can use the default ports and leave nothing
behind. tests/integration/manual/TOPIC.sh prepares what the page takes for granted.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import termios
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.isolation import PREPARE
from tests.support.manual.pages import PAGES, ROOT, Example, examples_in
from tests.support.manual.shape import has_shape

UNSHARE = ("unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc")
ENTER = f'{PREPARE} && exec bash "$0"'
TIMEOUT_S = 360
SKIPPED = 77  # the exit code of `needs` in prelude.sh
_RESULT = re.compile("\x02(.*?)\x03(\\d+)\n", re.DOTALL)
_CONTROL = re.compile(r"\x1b\[[\d;?]*[A-Za-z]|\r")


class Unavailable(Exception):
    """This machine cannot run the page."""


@dataclass(frozen=True)
class Result:
    example: Example
    output: str
    exit_code: int | None  # None if the shell has ended before the command did

    @property
    def is_as_shown(self) -> bool:
        return self.exit_code == self.example.exit_code and has_shape(self.output, self.example.output)

    def __str__(self) -> str:
        mismatch = f"!!! MISMATCH: the exit code is {self.exit_code}, and the page shows:\n{self.example.output}!!!\n"
        return f"$ {self.example.command}\n{self.output}{'' if self.is_as_shown else mismatch}"


def run_page(topic: str, directory: Path) -> list[Result]:
    if not all(map(shutil.which, ("unshare", "ip"))) or subprocess.call([*UNSHARE, "true"], stderr=subprocess.DEVNULL):
        raise Unavailable("needs root, unshare and ip")
    examples = examples_in(PAGES[topic].read_text("utf-8"))
    home, script = directory / "home", directory / "page.sh"
    home.mkdir()
    script.write_text(_script(topic, examples), "utf-8")
    exit_code, text = _run_on_terminal(script, home)
    if exit_code == SKIPPED:
        raise Unavailable(text.splitlines()[-1])
    text = text.replace(str(home), "/home/user")
    ended = zip(examples, _RESULT.findall(text), strict=False)
    results = [Result(example, output, int(code)) for example, (output, code) in ended]
    if len(results) < len(examples):
        results.append(Result(examples[len(results)], _RESULT.split(text)[-1], None))
    return results


def _script(topic: str, examples: list[Example]) -> str:
    sources = Path(__file__).with_name("prelude.sh"), ROOT / "tests/integration/manual" / f"{topic}.sh"
    lines = [f"source {shlex.quote(str(source))}" for source in sources if source.exists()]
    for example in examples:
        lines += [f"before {shlex.quote(example.command)}", r"printf '\2'", example.command, r"printf '\3%d\n' $?"]
    return "\n".join(lines)


def _run_on_terminal(script: Path, home: Path) -> tuple[int, str]:
    programs = Path(sys.executable).parent, Path(sys.prefix, "programs", "bin"), os.environ["PATH"]
    environment = {
        "PATH": os.pathsep.join(map(str, programs)),
        "HOME": str(home),
        "CHECKOUT": str(ROOT),
        "LANG": "C.UTF-8",
        "TERM": "dumb",
        "PAGER": "cat",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    command = ["timeout", "--signal=KILL", str(TIMEOUT_S), *UNSHARE, "sh", "-c", ENTER, script]
    screen, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    streams = {"stdin": subprocess.DEVNULL, "stdout": terminal, "stderr": terminal}
    output = b""
    with subprocess.Popen(command, cwd=home, env=environment, **streams) as shell:
        os.close(terminal)
        with suppress(OSError):  # EIO follows the last output
            while data := os.read(screen, 65536):
                output += data
    os.close(screen)
    return shell.returncode, _CONTROL.sub("", output.decode(errors="replace"))
