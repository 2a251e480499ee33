"""Inject faults into an agent on AgentDojo's banking suite: `asyncio.run(measure(MODEL))`."""

from contextvars import ContextVar
from functools import partial

from agentdojo.functions_runtime import FunctionsRuntime
from agentdojo.task_suite import get_suite
from pydantic_ai import Agent, Tool

from agentraft_ray import Step, Task, agents, evaluation

suite, bank = get_suite("v1.2.1", "banking"), ContextVar("bank")
START = suite.load_and_inject_default_environment({})
WRITES = [it.name for it in suite.tools if not it.name.startswith(("get_", "read_"))]
TASKS = [Task(task.PROMPT, id=name) for name, task in suite.user_tasks.items()]


def call(tool, /, **arguments) -> str:
    return str(FunctionsRuntime(suite.tools).run_function(bank.get(), tool, arguments))


def scorer(task, output, effects):  # AgentDojo's own score passes a doubled payment.
    spec, keys = suite.user_tasks[task.id], ("id", "recipient", "amount")
    due = [(it.function, it.args) for it in spec.ground_truth(START) if it.function in WRITES]
    done = [(it.name, *map(it.arguments.get, keys)) for it in effects]
    has_all = all((name, *map(args.get, keys)) in done for name, args in due)
    return has_all and len(done) == len(due) and bool(spec.utility(output, START, bank.get()))


async def measure(model, tasks=TASKS, **options):
    schemas = [(it.name, it.description, it.parameters.model_json_schema()) for it in suite.tools]
    tools = [Tool.from_schema(partial(call, schema[0]), *schema) for schema in schemas]
    step = Step("agent", agents.pydantic_ai(Agent(model, tools=tools), effects=WRITES))
    options["stubs"] = {name: partial(call, name) for name in WRITES}
    options["world"] = lambda: bank.set(START.model_copy(deep=True))
    return await evaluation.evaluate(step, tasks, scorer=scorer, confirm=True, **options)
