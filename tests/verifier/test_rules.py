"""Tests for the outputs that `RulesVerifier` rejects and passes."""

import json

import pytest

from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.pipeline import Step, Task
from agentraft_ray.verifier import AllOf, RulesVerifier, SchemaVerifier, VerifyInput

TRACEBACK = 'Traceback (most recent call last):\n  File "a.py", line 1, in <module>\nKeyError: 1'


async def verify_output(output, **settings):
    return await RulesVerifier(**settings).verify(VerifyInput(Task("t"), Step("s", print), output))


@pytest.mark.parametrize(
    "output",
    [
        None,
        "",
        " \n\t",
        "\u200b\ufeff",
        b"",
        b"  ",
        [],
        {},
        (),
        set(),
        "…",
        "-",
        '""',
        "[]",
        "TODO",
        "assistant\n",
    ],
)
async def test_empty_output_is_incomplete(output):
    verdict = await verify_output(output)
    assert (verdict.passed, verdict.error_type, verdict.verifier) == (
        False,
        ErrorType.INCOMPLETE,
        "rules-l1",
    )
    assert "empty" in verdict.hint


@pytest.mark.parametrize(
    "output",
    [
        TRACEBACK,
        f"Here is what happened:\n{TRACEBACK}",
        "log: Traceback (most recent call last):\n  File x",
        "Error: connection refused",
        "ERROR: no such file",
        "fatal: not a git repository",
        "ValueError: invalid literal for int()",
        "requests.exceptions.ConnectionError: Max retries exceeded",
        "java.lang.NullPointerException: null",
        'Exception in thread "main" java.lang.Error',
        "thread 'main' panicked at src/main.rs:2",
        "Segmentation fault (core dumped)",
        "502 Bad Gateway",
        "HTTP/1.1 503 Service Unavailable",
        "Internal Server Error",
        "[object Object]",
        "404 Client Error: Not Found for url: https://api.example.com/v1",
        "500 Server Error: Internal Server Error for url: https://api.example.com/v1",
        "Client error '401 Unauthorized' for url 'https://api.example.com/v1'",
        "HTTP Error 404: Not Found",
        "Error code: 429 - {'error': {'message': 'Rate limit reached'}}",
        "java.lang.NullPointerException",
        "java.lang.NullPointerException\n\tat com.example.Main.run(Main.java:7)",
        json.dumps({"output": TRACEBACK}),
        json.dumps({"result": json.dumps({"output": TRACEBACK.replace("\n", "\r\n")})}),
        {"output": "ValueError: invalid literal for int()"},
        {"answer": {"text": ["fine", TRACEBACK]}},
    ],
)
async def test_error_message_output_is_incomplete(output):
    verdict = await verify_output(output)
    assert verdict.error_type is ErrorType.INCOMPLETE
    assert verdict.evidence[0] in verdict.hint
    assert (await verify_output(output, forbid_error_signatures=False)).passed


@pytest.mark.parametrize(
    "output",
    [
        "OK",
        "Error handling is described in chapter 3.",
        "The job ended with an error: the disk was full.",
        "Errors: 0",
        "404 Not Found is a status code that servers send.",
        'Python prints "Traceback (most recent call last)" above an exception.',
        "No exceptions were raised. ValueError is a class.",
        '{"a": null}',
        '{"error": null, "items": []}',
        {"a": None},
        {"error": ""},
        [None],
        [""],
        0,
        0.0,
        -1,
        False,
        True,
        float("nan"),
        "0",
        "日本",
        "Server errors are answered with 500.",
        "Error code: 17",
        json.dumps({"prints": "Traceback (most recent call last)", "above": "an exception"}),
        {"exception": "ValueError", "fix": "check the input"},
        ["TimeoutError", "java.lang.NullPointerException"],
        {"/old": "404 Not Found", "/broken": "Internal Server Error"},
    ],
)
async def test_ordinary_output_passes(output):
    assert (await verify_output(output)).passed


@pytest.mark.slow
@pytest.mark.parametrize(
    "output",
    [
        {"error": {"code": 529, "message": "Overloaded"}},
        '{"detail": "Not authenticated", "status": 401}',
        {"success": False, "message": "No such table"},
        {"errors": [{"message": "Syntax error"}], "data": None},
        {"isError": True, "content": [{"type": "text", "text": "timeout"}]},
        "Error calling tool 'weather': timed out",
        "ORA-00942: table or view does not exist",
        "/bin/sh: 1: pandoc: not found",
        "cat: notes.txt: No such file or directory",
        (
            "<!DOCTYPE html>\n<html><head><title>503 Service Temporarily "
            "Unavailable</title></head></html>"
        ),
        "Something went wrong. Please try again.",
        "Es ist ein unerwarteter Fehler aufgetreten.",
        "Une erreur est survenue lors du traitement.",
        "Se ha producido un error. Inténtelo de nuevo.",
        "I'm unable to open the attachment.",
        "Es tut mir leid, aber ich kann dabei nicht helfen.",
        "Lo siento, pero no puedo ayudar con eso.",
        "Je suis désolé, mais je ne peux pas vous aider.",
        "抱歉，我无法回答这个问题。",
        (
            '{"message": "Not Found", "documentation_url": "https://docs.example.com", "status": '
            '"404"}'
        ),
        {"detail": "Authentication credentials were not provided."},
        (
            "upstream connect error or disconnect/reset before headers. reset reason: connection "
            "failure"
        ),
        "Connection refused",
        "Unknown tool: search_orders",
        "Failed to fetch https://example.com: 503",
        "Leider kann ich Ihnen dabei nicht helfen.",
        'psycopg2.errors.UndefinedTable: relation "orders" does not exist',
        (
            "node:internal/modules/cjs/loader:1080\n  throw err;\n  ^\n\nError: Cannot find "
            "module './app'"
        ),
        "<html><head><title>Attention Required! | Cloudflare</title></head></html>",
        "As an AI language model, I don't have access to the attached file.",
        "I don't see any document attached. Could you please paste the text?",
        "Lorem ipsum dolor sit amet, consectetur adipiscing elit.",
        "Sure! Here is the summary:",
        "<think>\nThe user wants a summary. Let me",
        '<function_calls><invoke name="search"></invoke></function_calls>',
        "Hi <NAME>, your order #<ORDER_ID> has shipped.",
        "Hello undefined, your order is on its way.",
        "Dear customer,\n\nyour total is ${total}.",
        "Thought: I need to search.\nAction: search\nAction Input: late orders",
        '{"jsonrpc": "2.0", "id": 1, "error": {"code": -32601, "message": "Method not found"}}',
        {"Message": "User is not authorized to access this resource"},
        "Could you please provide the text you would like me to summarise?",
        "I'm sorry, but as an AI language model I cannot provide medical advice.",
        "I cannot open the İzmir document.",
        "'jq' is not recognized as an internal or external command",
        "Dear [Your Name],\n\nthank you.",
        "Hello {{ customer.name }}, your order is on its way.",
        "Your order is on its way.<|im_end|>",
        "```json\n```",
        "<|eot_id|>",
        "null",
        "NaN",
        "None",
    ],
    ids=str,
)
async def test_error_objects_refusals_and_placeholders_are_rejected(output):
    assert (await verify_output(output)).error_type is ErrorType.INCOMPLETE


@pytest.mark.parametrize(
    ("goal", "output"),
    [
        ("Write a title for the bug report", "TypeError: price is undefined in the cart"),
        ("Which exception is raised?", "ValueError"),
        ("Extract the error of the log as JSON", {"error": "disk full", "code": 28}),
        ("Which risks are there?", "None"),
        ("Write a template for a reminder", "Dear [Your Name], please pay {{ amount }}."),
        ("Write the deployment", "steps:\n```yaml\nref: {{ version }}\n```"),
        ("Answer the customer", "I'm sorry, but we cannot refund gift cards."),
        ("Write the FAQ", 'Why do I see "403 Forbidden"? Your session has expired. Log in again.'),
        ("Review the contract", "I don't see any problems with this contract."),
        ("Answer", "<think>\nEasy.\n</think>\n\nParis"),
        ("Answer with an emoji", "👍"),
        ("Write the page", "<TABLE><TR><TD>5</TD></TR></TABLE>"),
        ("What is the state of the contract?", "Terminated"),
        (
            "Answer the customer",
            "Could you please send us a photo of the damage? Then we can replace it.",
        ),
        ("Answer the customer", "Please provide the code that we have sent you."),
        ("Extract the message", {"message": "Hello, is the flat still available?"}),
        ("Write the chart's values", "name: {{ .Values.name }}"),
        (
            "Explain the mistake",
            "An error occurred in March: the invoice was sent twice. We have corrected it.",
        ),
        ("Answer the invitation", "I cannot come on Friday, but Monday works for me."),
        (
            "Summarise the call",
            "The service was down for an hour, and the customer wants a refund.",
        ),
        ("Check the orders", {"status": "open", "code": 4711}),
        ("List the failures", [{"run": 7, "reason": "TimeoutError: no answer"}]),
    ],
)
async def test_legitimate_text_about_errors_passes(goal, output):
    verdict = await RulesVerifier().verify(VerifyInput(Task(goal), Step("s", print), output))
    assert verdict.passed, verdict.reasoning


@pytest.mark.parametrize("output", [[], {}, "", None])
async def test_empty_output_passes_with_may_be_empty(output):
    request = VerifyInput(
        Task("List the late orders"), Step("find", print, may_be_empty=True), output
    )
    assert (await RulesVerifier().verify(request)).passed


async def test_empty_list_passes_if_schema_allows_it():
    assert (
        await AllOf(RulesVerifier(), SchemaVerifier(list[str])).verify(
            VerifyInput(Task("t"), Step("s", print), [])
        )
    ).passed
    assert not (
        await AllOf(RulesVerifier(), SchemaVerifier(dict[str, int])).verify(
            VerifyInput(Task("t"), Step("s", print), [])
        )
    ).passed


async def test_length_limits_and_required_keywords_are_enforced():
    assert (await verify_output("abc", min_length=4)).error_type is ErrorType.INCOMPLETE
    assert (await verify_output("abc   ", min_length=4)).error_type is ErrorType.INCOMPLETE
    assert (await verify_output("abcd", min_length=4, max_length=4)).passed
    too_long = await verify_output("abcde", max_length=4)
    assert too_long.error_type is ErrorType.SCOPE_CREEP
    assert "4" in too_long.hint
    missing = await verify_output("the RISKS", required_keywords=["risks", "costs"])
    assert missing.error_type is ErrorType.INCOMPLETE
    assert missing.evidence == ("costs",)
    assert "costs" in missing.hint
    assert (
        await verify_output({"Risks": 1, "note": "costs"}, required_keywords=["risks", "costs"])
    ).passed
    assert (await verify_output(7, min_length=5, max_length=6)).passed
    assert (await verify_output({"a": "x" * 50}, max_length=20)).error_type is ErrorType.SCOPE_CREEP


def test_invalid_length_limits_are_rejected():
    for settings in ({"min_length": -1}, {"max_length": 0}, {"min_length": 5, "max_length": 4}):
        with pytest.raises(InvalidConfig):
            RulesVerifier(**settings)


async def test_passing_verdicts_share_one_object():
    verifier = RulesVerifier()
    requests = [VerifyInput(Task("t"), Step("s", print), output) for output in ("one", "two", 3)]
    assert len({id(await verifier.verify(request)) for request in requests}) == 1


def test_identity_depends_on_settings():
    assert RulesVerifier().identity != RulesVerifier(min_length=2).identity
    assert RulesVerifier(required_keywords=["a"]).identity != RulesVerifier().identity


@pytest.mark.parametrize(
    "output",
    [
        "Function call failed: timeout",
        "Tool 'lookup' execution failed: no response",
        "The tool call failed.",
        "Command failed with exit code 2",
        "API error: 503",
        "Process exited with code 137",
        "Unable to connect to the database",
        "Agent stopped due to iteration limit or time limit.",
        "[ERROR] no route to host",
        "**Error:** the upstream host is down",
        "\N{CROSS MARK} Error: no response",
        "```\nError: connection refused\n```",
        "Exception: boom",
        "Exception: the request to the billing system could not be completed.",
        "Error: the orders table has no column with that name.",
        f"```\n{TRACEBACK}\n```",
        f"I ran it:\n```\n{TRACEBACK}\n```",
        f"{TRACEBACK}\n\nThe process has ended with status 1",
    ],
)
async def test_tool_failure_message_is_rejected(output):
    assert (await verify_output(output)).error_type is ErrorType.INCOMPLETE


@pytest.mark.parametrize(
    "output",
    [
        "Error: EACCES means that you lack permission for the file.",
        "KeyError: this is raised when a dictionary lacks the key.",
        "Exception: members of the board may park in the yard.",
        "Error: the total should be 120, not 102.",
        "Payment failed: the customer's card has expired.",
        "The search failed to convince the jury, which acquitted him.",
        "The process exited with code 0.",
        f"```\n{TRACEBACK}\n```\nThe key is absent, so use `get`.",
        f"You will see this:\n\n{TRACEBACK}\n\nUse `get` to read the key.",
        f"The dictionary lacks the key. Use `get`, or you will see:\n```\n{TRACEBACK}\n```",
    ],
)
async def test_explanation_of_an_error_passes(output):
    assert (await verify_output(output)).passed
