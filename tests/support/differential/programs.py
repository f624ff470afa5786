"""Generates the source of random handlers whose effects and result do not depend on timing.

Concurrent branches race only if one fails while another is at work. So a branch of a plain ``gather`` or a
``TaskGroup`` either catches its errors, or fails only after each other branch has ended or reached an endless
wait. Likewise, only one option of a ``task.first`` can end. If a program observes the order of its branches,
its result says only whether a replay has kept that order.

A *fork* is a set of concurrent branches. The name of a step or wait begins with its branch: ``g1.0/g4.2/s7``
is in branch 2 of the fork ``g4``, which branch 0 of ``g1`` has started. The indexes of loops follow colons.
"""

import random
from dataclasses import dataclass, replace
from itertools import count

Lines = list[str]

_DEEPEST = 3
_STATEMENTS = 14
"""After this many statements, a program gets no further compound ones."""

_NOTE_ERROR = "seen.append(describe(error))"


@dataclass(frozen=True, slots=True)
class Program:
    """A generated handler. ``source`` defines ``program()``, whose globals `World.run` provides."""

    seed: int
    is_async: bool
    source: str


def generate(seed: int, *, has_timers: bool = True, has_output: bool = False) -> Program:
    """Generates the program for a seed. Two of three programs are async.

    Without ``has_timers``, no wait ends because time has passed, and no attempt is retried. With
    ``has_output``, the program emits pieces around its statements, and so do the functions of its steps.
    """
    is_async = seed % 3 != 0
    lines = _Writer(seed, is_async, has_timers, has_output).program()
    return Program(seed, is_async, "\n".join(lines) + "\n")


def are_concurrent(first: str, second: str) -> bool:
    """Whether two names are in different branches of one fork."""
    for ours, theirs in zip(first.split("/")[:-1], second.split("/")[:-1], strict=False):
        if ours != theirs:
            return ours.partition(".")[0] == theirs.partition(".")[0]
    return False


@dataclass(frozen=True, slots=True)
class _Scope:
    branch: str = ""
    indexes: str = ""
    depth: int = 0
    is_guarded: bool = False
    """Whether an error here is probably caught. Elsewhere errors are rare, because they end the program."""
    may_return: bool = True

    def inner(self, **changes: object) -> _Scope:
        return replace(self, depth=self.depth + 1, **changes)


def _under(header: str, body: Lines) -> Lines:
    return [header, *(f"    {line}" for line in body)]


def _literal(name: str) -> str:
    return f'f"{name}"' if "{" in name else f'"{name}"'


class _Writer:
    def __init__(self, seed: int, is_async: bool, has_timers: bool, has_output: bool) -> None:
        self.random, self.is_async, self.has_timers = random.Random(seed), is_async, has_timers
        self.numbers, self.statements, self.has_output = count(1), 0, has_output
        self.certain_failures = 999 if has_output else 1
        """The failures of a step that must fail. With output, a 429 may cause further calls of that step."""
        self.async_, self.await_ = ("async ", "await ") if is_async else ("", "")

    def program(self) -> Lines:
        scope = _Scope()
        body = [*self.block(scope), *self.compound(scope), *self.outermost(scope), *self.block(scope)]
        return self.function("program", [*["let_steps_emit()"] * self.has_output, *body])

    def outermost(self, scope: _Scope) -> Lines:
        """Generates one of the constructs that must not be within a ``try`` block or a branch."""
        forms = [self.large_result]
        if self.has_timers:
            forms += [self.outage, self.outage_in_except]
        if self.is_async:
            forms += [self.quotes, self.quotes, self.shared_semaphore]
        if self.is_async and self.has_output:
            forms += [self.agents, self.agents]
        return self.random.choice(forms)(scope)

    def agents(self, scope: _Scope) -> Lines:
        """Generates branches that emit after a step, which may fail. The last branch then gets a 429."""
        *others, (last, busy) = self.fork(scope).items()
        bodies = {last: [self.noted(self.step(self.name(busy, letter), 0)) for letter in ("s", "s", "busy")]}
        for function, branch in others:
            asking = [self.noted(self.step(self.name(branch, "s"), self.random.choice((0, 1, 9))))]
            bodies[function] = [
                *_under("try:", asking),
                *_under("except Exception as error:", [_NOTE_ERROR]),
                f"emit({_literal(self.name(branch, 'o'))})",
            ]
        return [*self.branches(bodies), *self.joined([*bodies], is_group=self.chance(0.5))]

    def large_result(self, scope: _Scope) -> Lines:
        name = _literal(self.name(scope, "s"))
        return [f"seen.append([*map(len, {self.await_}task.step({name}, download, {name}))])"]

    def outage(self, scope: _Scope) -> Lines:
        """Generates a step that fails the attempt once, with `Outage`.

        A successful step precedes it, so that the retry replays all earlier errors.
        """
        name = _literal(self.name(scope, "s"))
        failing = f"task.step({name}, act, {name}, failures=1, error=Outage)"
        return [self.noted(self.step(self.name(scope, "s"), 0)), self.noted(failing)]

    def outage_in_except(self, scope: _Scope) -> Lines:
        """Generates an `outage` within an ``except`` block.

        In an async program, the caught error comes from one branch, and has cancelled the step of another.
        """
        lines = [self.noted(self.step(self.name(scope, "s"), 0))]
        body = [self.await_ + self.step(self.name(scope, "s"), 1)]
        if self.is_async:
            hanging, failing, *_ = (_literal(self.name(branch, "s")) for branch in self.fork(scope).values())
            failures = self.certain_failures
            starts = [
                f"group.create_task(task.step({hanging}, hang, {hanging}, begun))",
                f"group.create_task(task.step({failing}, act_after, begun, {failing}, {failures}))",
            ]
            body = ["begun = asyncio.Event()", *_under("async with asyncio.TaskGroup() as group:", starts)]
        handling = [_NOTE_ERROR, *self.outage(scope)]
        return lines + _under("try:", body) + _under("except Exception as error:", handling)

    def quotes(self, scope: _Scope) -> Lines:
        """Generates branches that append to one list, and checks that a replay repeats the list's order."""
        bodies = {}
        for function, branch in self.fork(scope).items():
            bodies[function] = []
            for _ in range(self.random.randint(1, 2)):
                before, call = self.call(branch)
                call = f"asyncio.gather({call})" if self.chance(0.25) else call
                noting = _under("try:", [f"await {call}"]) + _under("except Exception:", ["pass"])
                bodies[function] += [*before, *noting, f"quotes.append({_literal(self.name(branch, 'q'))})"]
        if self.has_timers and self.chance(0.4):
            pause = self.outage(scope)
        else:
            pause = [self.noted(self.child(scope, fails=False))]
        return [
            "quotes = []",
            *self.branches(bodies),
            *self.joined([*bodies], is_group=self.chance(0.5)),
            f"booked = await task.step({_literal(self.name(scope, 'b'))}, lambda: quotes)",
            *pause,
            "seen.append(booked == quotes)",
        ]

    def shared_semaphore(self, scope: _Scope) -> Lines:
        """Generates two branches that share a semaphore with other tasks.

        The first branch waits for a signal. The second asks for that signal, but must first wait until
        another task has released the semaphore.
        """
        (first, waiting), (second, asking), *_ = self.fork(scope).items()
        signal = self.name(asking, "a")
        limit = "limit" if self.has_timers and self.chance(0.5) else "shared"  # a variable, or a global
        bodies = {
            first: [
                *_under(f"async with {limit}:", [self.noted(self.step(self.name(waiting, "s"), 0))]),
                self.noted(f"task.wait_for({_literal(signal)}, timeout=None)"),
            ],
            second: ["await let_stranger_in()", *_under(f"async with {limit}:", [self.asking(signal)])],
        }
        alias = ["limit = shared"] * (limit == "limit")
        return [*alias, *self.branches(bodies), *self.joined([*bodies], is_group=self.chance(0.5))]

    def function(self, name: str, body: Lines) -> Lines:
        return _under(f"{self.async_}def {name}():", ["seen = []", *body, "return seen"])

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def name(self, scope: _Scope, letter: str) -> str:
        return f"{scope.branch}{letter}{next(self.numbers)}{scope.indexes}"

    def block(self, scope: _Scope) -> Lines:
        lines = self.piece(scope)
        for _ in range(self.random.randint(1, 2)):
            lines += self.statement(scope) + self.piece(scope)
        return lines

    def piece(self, scope: _Scope) -> Lines:
        """Generates no statement, or one that emits a piece."""
        return [f"emit({_literal(self.name(scope, 'o'))})"] if self.has_output and self.chance(0.5) else []

    def statement(self, scope: _Scope) -> Lines:
        self.statements += 1
        if scope.depth < _DEEPEST and self.statements < _STATEMENTS and self.chance(0.4):
            return self.compound(scope)
        if self.is_async and self.chance(0.05):
            return ["await io()"]
        if self.is_async and self.has_timers and not scope.branch and self.chance(0.03):
            return [self.sleep(scope)]  # sleeps even without `await`
        before, call = self.call(scope)
        return [*before, self.await_ + call if call.startswith("task.sleep") else self.noted(call)]

    def compound(self, scope: _Scope) -> Lines:
        forms = [self.try_except] * 3 + [self.try_finally, self.with_, self.loop, self.retry, self.outer_step]
        forms += [self.messages, *[self.retried_outer_step] * self.has_output]
        if self.is_async:
            forms += [self.gather_calls, self.gather_errors, self.join, self.join, self.failing_fork]
        return self.random.choice(forms)(scope)

    def noted(self, call: str) -> str:
        return f"seen.append({self.await_}{call})"

    def call(self, scope: _Scope, *, may_fail: bool = True) -> tuple[Lines, str]:
        """Generates a step or wait, and returns the statements that must precede it, and its expression."""
        fails = may_fail and self.chance(0.45 if scope.is_guarded else 0.05)
        sort = self.random.choices(("step", "child", "timer", "signal", "race"), (5, 2, 2, 1, 1))[0]
        if sort == "race":
            return self.race(scope, fails)
        if sort == "step":
            return [], self.step(self.name(scope, "s"), self.random.choice((1, 1, 9)) if fails else 0)
        if sort == "child":
            return [], self.child(scope, fails)
        if sort == "timer" and self.has_timers:
            timeout = f'task.wait_for({_literal(self.name(scope, "w"))}, timeout="20ms")'
            return [], self.sleep(scope) if self.chance(0.75) else timeout
        name = self.name(scope, "a")
        timeout = self.random.choice(("None", '"1h"'))
        return [self.asking(name)], f"task.wait_for({_literal(name)}, timeout={timeout})"

    def asking(self, signal: str) -> str:
        return f"{self.await_}task.step({_literal(signal + '?')}, act, {_literal(signal + '?')})"

    def race(self, scope: _Scope, fails: bool) -> tuple[Lines, str]:
        """Generates a ``task.first``, and returns the statements that must precede it, and its expression.

        Only the option "won", which is a child or a signal, can end. If that option is missing, the race
        times out.
        """
        options, before = [f'"stop": Signal({_literal(self.name(scope, "never"))})'], []
        timeout = self.random.choice(("None", '"1h"'))
        if self.has_timers and self.chance(0.5):
            options.append(f'"late": child({_literal(self.name(scope, "c"))}, delay="1h")')
        if fails or self.chance(0.4):
            options.append(f'"won": child({_literal(self.name(scope, "c"))}, fails={fails})')
        elif self.has_timers and self.chance(0.4):
            timeout = '"20ms"'
        else:
            signal = self.name(scope, "a")
            options.append(f'"won": Signal({_literal(signal)})')
            before = [self.asking(signal)]
        self.random.shuffle(options)
        name = _literal(self.name(scope, "r"))
        return before, f"task.first({name}, {{{', '.join(options)}}}, timeout={timeout})"

    def messages(self, scope: _Scope) -> Lines:
        """Generates a loop that receives the three values of one signal, perhaps with work in between."""
        signal, index = self.name(scope, "queued"), f"i{next(self.numbers)}"
        inner = scope.inner(indexes=f"{scope.indexes}:{{{index}}}", may_return=False)
        step = _literal(self.name(inner, "m"))
        take = self.random.choice(
            (
                f"task.wait_for({step}, signal={_literal(signal)}, timeout=None)",
                f'task.first({step}, {{"stop": Signal("never"), "won": Signal({_literal(signal)})}})',
            )
        )
        between = self.caught_block(inner) if self.chance(0.5) else []
        return [self.asking(signal), *_under(f"for {index} in range(3):", [self.noted(take), *between])]

    def step(self, name: str, failures: int) -> str:
        function = "act_async" if self.is_async and self.chance(0.7) else "act"
        error = self.random.choice(("", "", ", error=KeyError", ", error=TimeoutError"))
        options = f", failures={failures}{error}" if failures else ""
        return f"task.step({_literal(name)}, {function}, {_literal(name)}{options})"

    def child(self, scope: _Scope, fails: bool) -> str:
        name = _literal(self.name(scope, "c"))
        return f"task.run({name}, child({name}{', fails=True' if fails else ''}))"

    def sleep(self, scope: _Scope) -> str:
        return f'task.sleep({_literal(self.name(scope, "t"))}, "{self.random.choice((1, 20, 60))}ms")'

    def failure(self, scope: _Scope) -> str:
        """Generates a statement that raises."""
        match self.random.randrange(5):
            case 0:
                return f"raise ValueError({_literal(self.name(scope, 'e'))})"
            case 1 | 2:
                return self.await_ + self.child(scope, fails=True)
        return self.await_ + self.step(self.name(scope, "s"), self.certain_failures)

    def try_except(self, scope: _Scope) -> Lines:
        guarded = scope.inner(is_guarded=True)
        body = self.block(guarded) + [self.failure(guarded)] * self.chance(0.5)
        caught = self.random.choice(("Exception",) * 4 + ("(Declined, TaskFailed)", "BaseException"))
        handling = [_NOTE_ERROR, *self.block(scope.inner())]
        if self.chance(0.3 if scope.is_guarded else 0.1):
            handling.append("raise")
        elif scope.may_return and self.chance(0.1):
            handling.append("return seen")
        lines = _under("try:", body) + _under(f"except {caught} as error:", handling)
        if self.chance(0.2):
            lines += _under("else:", self.block(scope.inner()))
        if self.chance(0.2):
            lines += _under("finally:", self.block(scope.inner(may_return=False)))
        return lines

    def try_finally(self, scope: _Scope) -> Lines:
        body = self.block(scope.inner())
        return _under("try:", body) + _under("finally:", self.block(scope.inner(may_return=False)))

    def with_(self, scope: _Scope) -> Lines:
        name, own = f"resource{next(self.numbers)}", scope.inner(may_return=False)
        body = [*self.block(own), *_under("try:", ["yield"]), *_under("finally:", self.block(own))]
        return [
            "@asynccontextmanager" if self.is_async else "@contextmanager",
            *_under(f"{self.async_}def {name}():", body),
            *_under(f"{self.async_}with {name}():", self.block(scope.inner())),
        ]

    def loop(self, scope: _Scope) -> Lines:
        index = f"i{next(self.numbers)}"
        body = self.block(scope.inner(indexes=f"{scope.indexes}:{{{index}}}"))
        return _under(f"for {index} in range(2):", body)

    def retry(self, scope: _Scope) -> Lines:
        """Generates a loop that calls one step until it succeeds, at most three times."""
        index = f"i{next(self.numbers)}"
        step = self.step(self.name(scope, "s"), self.random.randint(1, 3))
        pause = self.block(scope.inner(indexes=f"{scope.indexes}:{{{index}}}"))
        return _under(
            f"for {index} in range(3):",
            _under("try:", [self.noted(step), "break"])
            + _under("except Exception as error:", [_NOTE_ERROR, *pause]),
        )

    def outer_step(self, scope: _Scope) -> Lines:
        """Generates a step whose function has steps and waits of its own."""
        function = f"part{next(self.numbers)}"
        definition = self.function(function, self.block(scope.inner(may_return=True)))
        return [*definition, self.noted(f"task.step({_literal(self.name(scope, 'p'))}, {function})")]

    def retried_outer_step(self, scope: _Scope) -> Lines:
        """Generates a loop that calls an outer step until it succeeds. Its inner steps have new names."""
        index, function = f"i{next(self.numbers)}", f"part{next(self.numbers)}"
        inner = scope.inner(indexes=f"{scope.indexes}:{{{index}}}", may_return=False)
        body = [self.noted(self.step(self.name(inner, "s"), 0)) for _ in range(self.random.randint(1, 2))]
        failure = f"raise ValueError({_literal(self.name(inner, 'e'))})"
        body += _under(f"if {index} < {self.random.randint(1, 3)}:", [failure])
        call = self.noted(f"task.step({_literal(self.name(scope, 'p'))}, {function})")
        trying = _under("try:", [call, "break"])
        trying += _under("except Exception as error:", [_NOTE_ERROR, *self.block(inner)])
        return [*self.function(function, body), *_under(f"for {index} in range(3):", trying)]

    def fork(self, scope: _Scope) -> dict[str, _Scope]:
        """The scopes of two or three branches, by the names of their functions."""
        number = next(self.numbers)
        return {
            f"branch{number}_{position}": scope.inner(
                branch=f"{scope.branch}g{number}{scope.indexes}.{position}/",
                is_guarded=True,
                may_return=False,
            )
            for position in range(self.random.randint(2, 3))
        }

    def caught_block(self, scope: _Scope) -> Lines:
        lines = _under("try:", self.block(scope)) + _under("except Exception as error:", [_NOTE_ERROR])
        return lines + self.piece(scope)

    def gather_calls(self, scope: _Scope) -> Lines:
        """Generates a ``gather`` whose arguments are direct calls of steps and waits."""
        returns_errors = self.chance(0.6)
        calls = [self.call(branch, may_fail=returns_errors) for branch in self.fork(scope).values()]
        asking = [line for before, _ in calls for line in before]
        return [*asking, self.gather([call for _, call in calls], returns_errors=returns_errors)]

    def gather_errors(self, scope: _Scope) -> Lines:
        bodies = {name: self.block(branch) for name, branch in self.fork(scope).items()}
        return [*self.branches(bodies), self.gather([f"{name}()" for name in bodies], returns_errors=True)]

    def join(self, scope: _Scope) -> Lines:
        """Generates branches that all succeed. A semaphore may make them take turns."""
        bodies = {name: self.caught_block(branch) for name, branch in self.fork(scope).items()}
        lines = []
        if self.chance(0.3):
            limit = f"limit{next(self.numbers)}"
            lines = [f"{limit} = asyncio.Semaphore({len(bodies) - 1})"]
            bodies = {name: _under(f"async with {limit}:", body) for name, body in bodies.items()}
        lines += self.branches(bodies)
        if self.chance(0.25):
            return lines + self.awaited_tasks([*bodies])
        return lines + self.joined([*bodies], is_group=self.chance(0.5))

    def awaited_tasks(self, names: list[str]) -> Lines:
        starts = ", ".join(f"asyncio.create_task({name}())" for name in names)
        waiting = ["await asyncio.wait(started)"] * self.chance(0.5)
        return [f"started = [{starts}]", *waiting, "seen.append([await branch for branch in started])"]

    def failing_fork(self, scope: _Scope) -> Lines:
        """Generates branches of which one fails, while the others may be in endless waits.

        A ``TaskGroup`` cancels those waits, whereas ``gather`` leaves them open.
        """
        scopes, is_group = self.fork(scope), self.chance(0.6)
        failing = self.random.choice([*scopes])
        events = {name: name.replace("branch", "ready") for name in scopes if name != failing}
        bodies = {name: self.caught_block(branch) for name, branch in scopes.items()}
        for name, event in events.items():
            bodies[name].append(f"{event}.set()")
            bodies[failing].append(f"await {event}.wait()")
            if self.chance(0.6):
                bodies[name] += self.endless_wait(scopes[name], cleans_up=is_group and self.chance(0.6))
        bodies[failing].append(self.failure(scopes[failing]))
        joined = self.joined([*bodies], is_group=is_group)
        if self.chance(0.85):
            joined = _under("try:", joined) + _under("except Exception as error:", [_NOTE_ERROR])
        return [*(f"{event} = asyncio.Event()" for event in events.values()), *self.branches(bodies), *joined]

    def endless_wait(self, scope: _Scope, *, cleans_up: bool) -> Lines:
        name = _literal(self.name(scope, "never"))
        wait = [
            self.random.choice(
                (f'await task.sleep({name}, "1h")', f"await task.wait_for({name}, timeout=None)")
            )
        ]
        return _under("try:", wait) + _under("finally:", self.caught_block(scope)) if cleans_up else wait

    def branches(self, bodies: dict[str, Lines]) -> Lines:
        return [line for name, body in bodies.items() for line in self.function(name, body)]

    def joined(self, names: list[str], *, is_group: bool) -> Lines:
        calls = [f"{name}()" for name in names]
        if not is_group:
            return [self.gather(calls, returns_errors=False)]
        starts = ", ".join(f"group.create_task({call})" for call in calls)
        return [
            *_under("async with asyncio.TaskGroup() as group:", [f"started = [{starts}]"]),
            "seen.append([branch.result() for branch in started])",
        ]

    def gather(self, calls: list[str], *, returns_errors: bool) -> str:
        if not returns_errors:
            return self.noted(f"asyncio.gather({', '.join(calls)})")
        return f"seen.extend(map(describe, await asyncio.gather({', '.join(calls)}, return_exceptions=True)))"
