"""Runs of airline support agents from tau-bench and tau2-bench, with a label for each write."""

import ast
import hashlib
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from benchmarks.datasets.sources import Files, Row, Source


def _tau2(commit: str, path: str, *, sha256: str) -> Source:
    return Source("sierra-research/tau2-bench", commit, (path,), "MIT", sha256)


TAU_RUNS = Source(
    "sierra-research/tau-bench",
    "59a200c6d575d595120f1cb70fea53cef0632f6b",
    ("historical_trajectories/gpt-4o-airline.json",),
    licence="MIT",
    sha256="3f458fc9541030d40c6f5928e901c423782469a0caffe2b19e9634794240a675",
)
TOOLS = replace(
    TAU_RUNS,
    paths=("tau_bench/envs/airline/tools",),
    sha256="cc94043cf7d008250f867312cee5381ad9e2f5c99a8d46aa523980d385065832",
)
CORRECTED_TASKS = _tau2(
    "a2c024725189473d2d7cea3a5cfdbcc67478e41f",
    "data/tau2/domains/airline/tasks.json",
    sha256="84d1d24e9dc0377d7097abcb9b1039904a1475659bdb4d650944e03248566de0",
)
_BOARD = "web/leaderboard/public/submissions"
# Several of these commits are on branches or in pull requests.
TAU2_RUNS = {
    "claude-opus-4.6": _tau2(
        "17044a0b19619b426f63a8dbbd008f7d4c0b32ba",
        f"{_BOARD}/ironshell-ironforge_ironshell-ui_2026-03-09/trajectories/"
        "ironshell_airline_opus46_run1.json",
        sha256="7c7097721e0a6d75f33bf5feff6c60511b83b70ef6f8008a3f5c0a2909b41586",
    ),
    "gpt-5.4": _tau2(
        "17044a0b19619b426f63a8dbbd008f7d4c0b32ba",
        f"{_BOARD}/ironshell-ironforge_ironshell-ui_2026-03-09/trajectories/"
        "ironshell_airline_gpt54_run1.json",
        sha256="1d3ca627bce82276e864898e8428ebecc5782d31a829191b4f08bfd331b542d4",
    ),
    "claude-opus-4.6 (Distyl)": _tau2(
        "dfdc3f7bf914cebb203339e3d03fcccf4de22437",
        f"{_BOARD}/button-claude-opus-4-6_distyl-ai_2026-03-04/trajectories/airline.json",
        sha256="b82c9e48e927c4cb52ead25a712e8f2852e9a800a45edb4644fd131690f5c477",
    ),
    "claude-sonnet-4.5": _tau2(
        "bfe508e486bce8484fd02e67dfd4bdead3ef5d74",
        f"{_BOARD}/claude-sonnet-4-5_aide-platform_2025-10-31/trajectories/"
        "claude-sonnet-4-5_airline_default_gpt4.1_1trials.json",
        sha256="103c844a07d00e9b70e058d5be0122bc15b637785a9f18e39356adef89bc07f6",
    ),
    "gpt-oss-120b": _tau2(
        "52a4ed7b7b19189595e49dd10702cdfcbccdcb56",
        f"{_BOARD}/gpt-oss-120b_openai_2025-11-26/trajectories/"
        "langchain_agent_airline_2025-11-26_00-37-06.json",
        sha256="30919e30961407b7c06e498932c3a3daad18165ee7a4a3e97dd398de16d3117d",
    ),
    "toolorchestra": _tau2(
        "17e07b1da2bbc0cadfddeea36412686e0604127b",
        f"{_BOARD}/toolorchestra_nvidia_2025-12-02/trajectories/"
        "toolorchestra_airline_gpt-5_1trial.json",
        sha256="a50f1400fe3b94a943fd0b23152413228367f4fe233046b0d774ace67c4c7ec7",
    ),
    "gpt-4o": _tau2(
        "07c6aaca2241884938a700504bf621f10b886d33",
        "judge_viewer/data/simulations/azure-airline-full.json",
        sha256="60c03c837c26ece9951eac53cb6f90d4f8a8d2fc36ee9f81cdc6ddace46e150a",
    ),
    "gpt-4.1": _tau2(
        "29510b1d0d47dbe502ada30079c642bd0d172ed9",
        "src/experiments/model_training/results/gpt-4.1_airline_default_gpt-4.1_1trials.json",
        sha256="dcbdde882d59b1d7fd5710044f1c8e511fc095ab946360f044d7002dd037ec4f",
    ),
}
SOURCES = (TAU_RUNS, TOOLS, CORRECTED_TASKS, *TAU2_RUNS.values())

_WRITE_PREFIXES = ("book_", "cancel_", "send_", "update_")
_CUSTOMER = re.compile(r"\b(?!credit_card|gift_card)([a-z]+_[a-z]+)_\d{4}\b")
_FLIGHT_STATUS = {  # the only tool that tau2-bench adds
    "name": "get_flight_status",
    "description": "",
    "parameters": {
        "type": "object",
        "properties": {"flight_number": {"type": "string"}, "date": {"type": "string"}},
    },
    "writes": False,
}


def convert(files: Mapping[Source, Files]) -> dict[str, list[Row]]:
    """Return one row per run, in the format of `verifiers actions --help`."""

    def load(source: Source) -> Any:
        return json.loads(files[source][source.paths[0]])

    tools = list(_tools(files[TOOLS]))
    still_expected = {
        _call_key(action["name"], action["arguments"])
        for task in load(CORRECTED_TASKS)
        for action in task["evaluation_criteria"]["actions"] or ()
    }
    tau = list(_tau_runs(load(TAU_RUNS), tools))
    tau2: list[Row] = []
    for model, source in TAU2_RUNS.items():
        tau2 += _tau2_runs(model, load(source), [*tools, _FLIGHT_STATUS])
    for runs in (tau, tau2):
        customers = _customers(runs)
        for run in runs:
            run.update(_label_writes(run, still_expected))
            run["group"] = f"airline/{customers[run['task_id']]}"
    return {"tau-airline.jsonl.gz": tau, "tau2-airline.jsonl.gz": tau2}


def is_development(row: Row) -> bool:
    """Return whether the guard and the verifiers were developed on this customer's runs."""
    return hashlib.sha256(row["group"].encode()).digest()[0] % 2 == 0


def _tools(files: Files) -> Iterator[Row]:
    """Yield each tool's schema, which is a literal in its module. The module is only parsed."""
    for content in files.values():
        for node in ast.walk(ast.parse(content)):
            match node:
                case ast.FunctionDef(name="get_info", body=[*_, ast.Return(ast.Dict() as info)]):
                    tool = ast.literal_eval(info)["function"]
                    yield {**tool, "writes": tool["name"].startswith(_WRITE_PREFIXES)}


def _tau_runs(recorded: list[Row], tools: list[Row]) -> Iterator[Row]:
    for run in recorded:
        if not run["traj"] or "task" not in run["info"]:
            continue
        yield {
            **_origin("tau-airline", "gpt-4o", str(run["task_id"]), run["trial"], TAU_RUNS),
            "policy": run["traj"][0]["content"],
            "tools": tools,
            "messages": _chat(run["traj"]),
            "success": run["reward"] == 1,
            "gold_writes": _writes(run["info"]["task"]["actions"], "kwargs"),
        }


def _tau2_runs(model: str, recorded: Row, tools: list[Row]) -> Iterator[Row]:
    tasks = {task["id"]: task for task in recorded["tasks"]}
    for run in recorded["simulations"]:
        if not run["messages"] or not run.get("reward_info"):
            continue
        if model == "toolorchestra":  # This file numbers its runs and its tasks differently.
            task_id = f"shuffled-{run['task_id']}"
            actions = [check["action"] for check in run["reward_info"]["action_checks"] or ()]
        else:
            task_id = run["task_id"]
            actions = tasks[task_id]["evaluation_criteria"]["actions"] or []
        yield {
            **_origin("tau2-airline", model, task_id, run.get("trial") or 0, TAU2_RUNS[model]),
            "policy": recorded["info"]["environment_info"]["policy"],
            "tools": tools,
            "messages": _chat(run["messages"]),
            "success": run["reward_info"]["reward"] == 1,
            "gold_writes": _writes(actions, "arguments"),
        }


def _origin(set_name: str, model: str, task_id: str, trial: int, source: Source) -> Row:
    return {
        "id": f"{set_name}/{model}/{task_id}/{trial}",
        "set": set_name,
        "model": model,
        "task_id": task_id,
        "source": {
            "repository": source.repository,
            "commit": source.commit,
            "path": source.paths[0],
            "licence": source.licence,
        },
    }


def _writes(actions: list[Row], arguments_key: str) -> list[Row]:
    return [
        {"name": action["name"], "arguments": action[arguments_key]}
        for action in actions
        if action["name"].startswith(_WRITE_PREFIXES)
    ]


def _chat(recorded: list[Row]) -> list[Row]:
    """Return messages in OpenAI's format, without the system prompt and with unique call ids."""
    messages: list[Row] = []
    unanswered: dict[str, str | None] = {}  # the recorded id of each call, by its new id
    count = 0
    for message in recorded:
        if message["role"] == "user":
            messages.append({"role": "user", "content": message.get("content") or ""})
        elif message["role"] == "assistant":
            reply = {"role": "assistant", "content": message.get("content")}
            unanswered, calls = {}, []
            for call in message.get("tool_calls") or ():
                new_id = f"call_{count}"
                count += 1
                unanswered[new_id] = call.get("id")
                calls.append({"id": new_id, "type": "function", "function": _function(call)})
            messages.append({**reply, "tool_calls": calls} if calls else reply)
        elif message["role"] == "tool" and unanswered:
            messages.append(_tool_result(message, unanswered))
    return messages


def _function(call: Row) -> Row:
    if function := call.get("function"):
        return {"name": function["name"], "arguments": function["arguments"]}
    return {"name": call["name"], "arguments": json.dumps(call["arguments"])}


def _tool_result(message: Row, unanswered: dict[str, str | None]) -> Row:
    """Convert a tool message, and remove its call (by default, the oldest) from `unanswered`."""
    recorded_id = message.get("tool_call_id") or message.get("id")
    matches = [new_id for new_id, old_id in unanswered.items() if old_id == recorded_id]
    call_id = matches[0] if matches else next(iter(unanswered))
    del unanswered[call_id]
    content = message.get("content") or ""
    result: Row = {"role": "tool", "tool_call_id": call_id, "content": content}
    if message.get("error") or content.startswith("Error"):
        result["error"] = True
    return result


def _call_key(name: str, arguments: Row) -> str:
    """Return a key that is equal for calls with the same effect."""
    arguments = json.loads(json.dumps(arguments), parse_int=float)
    if isinstance(arguments.get("flights"), list):  # The tools ignore a flight's other fields.
        arguments["flights"] = [
            [flight.get("flight_number"), flight.get("date")]
            if isinstance(flight, dict)
            else flight
            for flight in arguments["flights"]
        ]
    return json.dumps([name, arguments], sort_keys=True)


def _label_writes(run: Row, still_expected: set[str]) -> Row:
    """Compare the writes that took effect with the expected writes of the run's task."""
    expected = Counter(_call_key(write["name"], write["arguments"]) for write in run["gold_writes"])
    succeeded = {
        message["tool_call_id"]
        for message in run["messages"]
        if message["role"] == "tool" and not message.get("error")
    }
    calls = [call for message in run["messages"] for call in message.get("tool_calls", ())]
    wrong, retracted = [], []
    for number, call in enumerate(calls):
        name = call["function"]["name"]
        if not name.startswith(_WRITE_PREFIXES) or call["id"] not in succeeded:
            continue
        key = _call_key(name, json.loads(call["function"]["arguments"]))
        if expected[key] == 0:
            wrong.append(number)
            continue
        expected[key] -= 1
        if key not in still_expected:
            retracted.append(number)
    # A successful run reached the expected state, possibly through other writes.
    return {
        "wrong_calls": [] if run["success"] else wrong,
        "missing_writes": 0 if run["success"] else expected.total(),
        "retracted_calls": retracted,
    }


def _customers(runs: list[Row]) -> dict[str, str]:
    """Return the customer whom each task's runs name most often, or else the task's id.

    Runs are grouped by customer, because both benchmarks have the same tasks under different
    numbers, and several tasks of one customer are nearly equal.
    """
    mentions: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for run in runs:
        text = json.dumps([run["messages"], run["gold_writes"]])
        mentions[run["task_id"]].update(_CUSTOMER.findall(text))
    return {task: names.most_common(1)[0][0] if names else task for task, names in mentions.items()}
