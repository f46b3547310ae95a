"""Read the source of dfs, and check that every deletion passes through dfs.master.deletion with explicit guards."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import dfs

ROOT = Path(dfs.__file__).parent
PACKAGE, BUILDER, RULE = "master/deletion/", "master/deletion/orders.py", "dfs.master.deletion.rule"
MESSAGES = {"DeleteReplica", "DeleteDamaged", "TailReportReply", "DeleteStored", "DeleteBackup"}
MESSAGE = re.compile(rf"\b({'|'.join(MESSAGES)})\b")
GUARD = re.compile(r"_?((is|has|may|counts|keeps)_\w+|trust|facts|pins|verdict|membership|goal|reliable_count)")
COPIERS = {"replace", "__replace__"}
# The fields that say what is deleted. `replace` shows no type, so setting one of these is suspect on any object.
TARGET_FIELDS = {"drops", "keeper", "is_replaced", "orders", "damaged_orders"}


def name_of(node: ast.AST | None) -> str:
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""


def type_positions(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the expressions in which a message class is only a type, so that nothing can call it from there."""
    for node in ast.walk(tree):
        match node:
            case ast.TypeAlias(value=ast.Subscript() as value):
                yield from ast.walk(value)
            case ast.AnnAssign(target=ast.Name(name), value=ast.Tuple(elts)) if name.endswith("_MESSAGES"):
                yield from elts  # a table of request types
            case ast.arg(annotation=hint) | ast.AnnAssign(annotation=hint) if hint:
                yield from ast.walk(hint)
            case ast.FunctionDef(returns=hint) | ast.AsyncFunctionDef(returns=hint) if hint:
                yield from ast.walk(hint)
            case ast.MatchClass(cls):
                yield cls
            case ast.Call(func, [_, reply_type, *_]) if name_of(func) in ("isinstance", "call", "expect"):
                yield from reply_type.elts if isinstance(reply_type, ast.Tuple) else [reply_type]


def constructions(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield each use of a deleting message other than as a type, and each modified copy of one."""
    nodes, types = list(ast.walk(tree)), set(type_positions(tree))
    imports = [it for it in nodes if isinstance(it, ast.alias)]
    copiers = COPIERS | {it.asname for it in imports if it.name in COPIERS}
    annotated = (it for it in nodes if isinstance(it, ast.arg | ast.AnnAssign) and it.annotation)
    variables = {
        it.arg if isinstance(it, ast.arg) else name_of(it.target)
        for it in annotated
        if MESSAGE.search(ast.unparse(it.annotation))
    }
    yield from (it for it in imports if it.name in MESSAGES and it.asname not in (None, it.name))
    for node in nodes:
        if name_of(node) in MESSAGES and node not in types:
            yield node
        elif isinstance(node, ast.Call) and name_of(node.func) == "getattr":
            yield from (it for it in node.args if isinstance(it, ast.Constant) and it.value in MESSAGES)
        elif isinstance(node, ast.Call) and name_of(node.func) in copiers and node.keywords:
            is_message = any(name_of(it) in variables for it in node.args)
            if is_message or any(it.arg in TARGET_FIELDS for it in node.keywords):
                yield node


def uses_of_decide(tree: ast.AST) -> Iterator[ast.AST]:
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            is_rule = (node.module or "").endswith("deletion.rule")
            yield from (it for it in node.names if it.name == "decide" or (is_rule and it.name == "*"))
        elif isinstance(node, ast.Attribute) and node.attr == "decide":
            yield node


def guard_defaults(tree: ast.AST) -> Iterator[ast.AST]:
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef) and node.name in ("Facts", "Trust"):
            yield from (it for it in node.body if isinstance(it, ast.AnnAssign) and it.value)
        elif isinstance(node, ast.arguments):
            positional = zip(reversed(node.posonlyargs + node.args), reversed(node.defaults), strict=False)
            pairs = [*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)]
            yield from (parameter for parameter, default in pairs if default and GUARD.fullmatch(parameter.arg))


def offences(path: str, source: str) -> list[str]:
    """Return the lines of one module of dfs that break a rule of this test."""
    tree = ast.parse(source)
    found = [(it, "builds a message that deletes") for it in (() if path == BUILDER else constructions(tree))]
    if path.startswith(PACKAGE):
        found += [(it, "gives a guard a default") for it in guard_defaults(tree)]
    else:
        found += [(it, "uses decide") for it in uses_of_decide(tree)]
    return [f"dfs/{path}:{node.lineno} {problem}" for node, problem in found]


def test_no_module_bypasses_the_deletion_rule():
    sources = {path.relative_to(ROOT).as_posix(): path.read_text() for path in ROOT.rglob("*.py")}
    words = re.compile("|".join([*MESSAGES, *(f"{it} ?=" for it in TARGET_FIELDS), "decide", r"deletion\.rule"]))
    relevant = [path for path, source in sources.items() if path.startswith(PACKAGE) or words.search(source)]
    assert {name_of(it) for it in constructions(ast.parse(sources[BUILDER]))} >= MESSAGES
    assert [line for path in relevant for line in offences(path, sources[path])] == []


@pytest.mark.parametrize("path", ["master/healing/reports.py", PACKAGE + "garbage.py"])
@pytest.mark.parametrize(
    "source",
    [
        *(f"m.{name}(handle)" for name in sorted(MESSAGES)),
        "DeleteReplica(handle)",
        "from dfs.net.parts import DeleteReplica as Order",
        "Order = m.DeleteDamaged",
        "type Order = m.DeleteDamaged",
        "orders = map(DeleteReplica, handles)",
        "getattr(m, 'DeleteStored')(token, handles)",
        "calls.call(server, m.DeleteStored(token, handles), m.DeleteStoredReply)",
        "def widen(order: m.DeleteStored): return msgspec.structs.replace(order, handles=more)",
        "from msgspec.structs import replace as changed\nchanged(reply, drops=more)",
    ],
)
def test_a_message_that_is_built_elsewhere_is_found(path, source):
    (offence,) = offences(path, source)
    assert offence.endswith("builds a message that deletes")


@pytest.mark.parametrize(
    "source", [f"from {RULE} import decide as judge", f"from {RULE} import *", "rule.decide(facts)"]
)
def test_a_use_of_decide_outside_the_package_is_found(source):
    assert offences("master/files/tails.py", source) == ["dfs/master/files/tails.py:1 uses decide"]


@pytest.mark.parametrize(
    "source",
    [
        "class Facts(NamedTuple): form: Form = Form.REPLICA",
        "class Trust(NamedTuple): doubts: frozenset = frozenset()",
        "def plan(garbage, is_pinned=lambda handle: False): ...",
        "def gather(*, form, counts_late=True): ...",
        "async def order(self, trust=NO_DOUBT, limit=10): ...",
    ],
)
def test_a_guard_with_a_default_is_found(source):
    assert offences(BUILDER, source) == [f"dfs/{BUILDER}:1 gives a guard a default"]
