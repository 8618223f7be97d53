"""Finds the possible changes of a module, and builds them all into its code, each behind a `Switch`.

A change negates the condition of an `if`, reverses a comparison, drops one operand of `and` or `or`, or removes a
`raise`, a call or an assignment.

Some statements stay as they are, because they guard nothing: assertions, and those that only log or count. So does the
first assignment to a name, because without it the next use would merely crash.
"""

import ast
import builtins
import hashlib
import sys
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property
from importlib.machinery import SourceFileLoader
from importlib.util import spec_from_file_location

from tests.mutants import ROOT

HARMLESS_CALLS = {"all", "any", "bool", "endswith", "isinstance", "len", "startswith"}
REPORTERS = {"log", "self._observer"}
"""The objects whose methods only write the log or a metric."""


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()[:12]


@dataclass(frozen=True)
class Change:
    """Its identity has no line number, so it stays the same when other code moves."""

    path: str
    function: str
    old: str
    new: str
    occurrence: int = 1
    line: int = field(default=0, compare=False)

    @cached_property
    def key(self):
        return digest(repr((self.place, self.old, self.new, self.occurrence)))

    @property
    def place(self):
        return f"{self.path}::{self.function}"

    def __str__(self):
        return f"{self.path}:{self.line}, {self.function}: {self.old}  ->  {self.new}"


class Switch:
    """The built-in changes ask it which of them is active, and report to it where they could make a difference."""

    def __init__(self):
        self.active = None
        self.reached = set()

    def is_on(self, key):
        self.reached.add(key)
        return key == self.active

    def operand(self, key, value, ends_on, rest):
        """Note an operand that decides. `rest` evaluates the later operands, if that is harmless."""
        if self.active is None and bool(value) == ends_on:
            try:
                is_same = rest is not None and rest() is ends_on
            except Exception:  # noqa: BLE001 - the operand protects the later ones
                is_same = False
            if not is_same:
                self.reached.add(key)
        return value


SWITCH = Switch()


class Module(ast.NodeTransformer):
    """A guarded module: its `changes`, a digest of each of its `functions`, and its `code` with the changes."""

    def __init__(self, path, source):
        self.path = path
        self.changes = []
        self.functions = {}
        self._names = []
        self._depth = 0
        self._seen = Counter()
        tree = ast.parse(source)
        self._conditions = _conditions(tree)
        self._negated = _negated(tree)
        self._first_assignments = _first_assignments(tree)
        self.code = compile(ast.fix_missing_locations(self.visit(tree)), ROOT / path, "exec", dont_inherit=True)

    def visit(self, node):
        if isinstance(node, ast.Assert) or _only_reports(node):
            return node
        return super().visit(node)

    def visit_ClassDef(self, node):
        self._names.append(node.name)
        self.generic_visit(node)
        self._names.pop()
        return node

    def visit_FunctionDef(self, node):
        self._names.append(node.name)
        place = f"{self.path}::{'.'.join(self._names)}"
        # A property and its setter have one name.
        self.functions[place] = digest(self.functions.get(place, "") + _without_docstrings(node))
        self._depth += 1
        self.generic_visit(node)
        self._depth -= 1
        self._names.pop()
        start = 0 if ast.get_docstring(node) is None else 1
        node.body.insert(start, ast.Expr(_call("is_on", place)))
        return node

    def visit_AsyncFunctionDef(self, node):
        return self.visit_FunctionDef(node)

    def visit_If(self, node):
        if not self._depth:
            return self.generic_visit(node)
        key = self._add(node.test, ast.UnaryOp(ast.Not(), node.test))
        self.generic_visit(node)
        node.test = ast.Compare(ast.UnaryOp(ast.Not(), node.test), [ast.Is()], [_call("is_on", key)])
        return node

    def visit_IfExp(self, node):
        return self.visit_If(node)

    def visit_Compare(self, node):
        if not self._depth or node in self._negated:
            return self.generic_visit(node)
        key = self._add(node, ast.UnaryOp(ast.Not(), node))
        return ast.Compare(ast.UnaryOp(ast.Not(), self.generic_visit(node)), [ast.Is()], [_call("is_on", key)])

    def visit_Raise(self, node):
        return self._removable(node)

    def visit_Expr(self, node):
        if isinstance(node.value, ast.Call | ast.Await | ast.YieldFrom):
            return self._removable(node)
        return self.generic_visit(node)

    def visit_Assign(self, node):
        if node in self._first_assignments:
            return self.generic_visit(node)
        return self._removable(node)

    def visit_AugAssign(self, node):
        return self._removable(node)

    def visit_Delete(self, node):
        return self._removable(node)

    def _removable(self, node):
        if not self._depth:
            return node
        key = self._add(node, ast.Pass())
        return ast.copy_location(ast.If(_call("is_on", key), [ast.Pass()], [self.generic_visit(node)]), node)

    def visit_BoolOp(self, node):
        if not self._depth:
            return node
        plain = deepcopy(node)
        variants = {}
        for index, operand in enumerate(node.values):
            variant = _joined(node.op, plain.values[:index] + plain.values[index + 1 :])
            key = self._add(plain, variant)
            variants[key] = variant
            node.values[index] = self._traced(key, self.visit(operand), plain, index, node in self._conditions)
        for key, variant in variants.items():
            is_active = ast.Compare(_member("active"), [ast.Eq()], [ast.Constant(key)])
            node = ast.IfExp(is_active, variant, node)
        return node

    def _traced(self, key, operand, whole, index, is_condition):
        later = whole.values[index + 1 :]
        has_effect = any(isinstance(each, ast.NamedExpr | ast.Await) for each in ast.walk(whole.values[index]))
        if has_effect or not (later or is_condition):
            return ast.IfExp(_call("is_on", key), ast.Constant(None), operand)
        rest = None
        if later and is_condition and all(map(_is_harmless, later)):
            rest = ast.parse("lambda: not not 0", mode="eval").body
            for each in ast.walk(rest):
                ast.copy_location(each, whole)
            rest.body.operand.operand = _joined(whole.op, later)
        return _call("operand", key, operand, isinstance(whole.op, ast.Or), rest)

    def _add(self, old, new):
        identity = (".".join(self._names), ast.unparse(old), ast.unparse(new))
        self._seen[identity] += 1
        self.changes.append(Change(self.path, *identity, self._seen[identity], old.lineno))
        return self.changes[-1].key


class Importer:
    """An import hook that loads the guarded modules with their changes. No file is written."""

    def __init__(self, modules):
        self._modules = {each.path.removesuffix(".py").replace("/", "."): each for each in modules}

    def install(self):
        assert not self._modules.keys() & sys.modules.keys(), "a guarded module was imported too early"
        builtins.mutants_switch = SWITCH
        sys.meta_path.insert(0, self)

    def find_spec(self, name, path=None, target=None):
        if (module := self._modules.get(name)) is None:
            return None
        loader = SourceFileLoader(name, str(ROOT / module.path))
        loader.get_code = lambda _: module.code
        return spec_from_file_location(name, loader.path, loader=loader)


def _conditions(tree):
    """Return the expressions of which only the truth is used."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.If | ast.IfExp | ast.While | ast.Assert):
            found.add(node.test)
        elif isinstance(node, ast.comprehension):
            found.update(node.ifs)
        elif isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not):
            found.add(node.operand)
        elif isinstance(node, ast.BoolOp) and node in found:
            found.update(node.values)
    return found


def _negated(tree):
    """Return the expressions that the negation of an `if` already reverses."""
    return {node.test for node in ast.walk(tree) if isinstance(node, ast.If | ast.IfExp)}


def _first_assignments(tree):
    """Return the assignments that create a variable, or an attribute in a constructor."""
    found = set()
    for function in ast.walk(tree):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        creatable = (ast.Name, ast.Attribute) if function.name == "__init__" else ast.Name
        known = {each.arg for each in ast.walk(function.args) if isinstance(each, ast.arg)}
        known.update(name for each in function.body if isinstance(each, ast.Nonlocal) for name in each.names)
        assignments = [each for each in ast.walk(function) if isinstance(each, ast.Assign | ast.AnnAssign)]
        for assignment in sorted(assignments, key=lambda each: each.lineno):
            stored = [each for each in ast.walk(assignment) if isinstance(getattr(each, "ctx", None), ast.Store)]
            names = {ast.unparse(each) for each in stored if isinstance(each, creatable)}
            if names - known:
                found.add(assignment)
            known |= names
    return found


def _only_reports(node):
    if isinstance(node, ast.If):
        has_effect = any(isinstance(each, ast.NamedExpr | ast.Await) for each in ast.walk(node.test))
        return not has_effect and all(map(_only_reports, node.body + node.orelse))
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        return ast.unparse(node.value.func).rpartition(".")[0] in REPORTERS
    return False


def _is_harmless(expression):
    for node in ast.walk(expression):
        if isinstance(node, ast.Await | ast.NamedExpr | ast.Subscript | ast.comprehension):
            return False
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] not in HARMLESS_CALLS:
            return False
    return True


def _without_docstrings(function):
    function = deepcopy(function)
    for node in ast.walk(function):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) and ast.get_docstring(node):
            del node.body[0]
    return ast.dump(function)


def _joined(operator, operands):
    return ast.BoolOp(operator, operands) if len(operands) > 1 else operands[0]


def _member(name):
    return ast.Attribute(ast.Name("mutants_switch", ast.Load()), name, ast.Load())


def _call(method, *arguments):
    nodes = [each if isinstance(each, ast.AST) else ast.Constant(each) for each in arguments]
    return ast.Call(_member(method), nodes, [])
