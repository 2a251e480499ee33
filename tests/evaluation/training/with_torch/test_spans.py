"""Span models from training to calibration, on a small ModernBERT with the real tokenizer."""

import asyncio
import json
import pickle
import unicodedata

import pytest

from agentraft_ray import Step, Task, wrap
from agentraft_ray._serving.encoders.loaded import load_tokenizer
from agentraft_ray.cluster import Cluster
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import Audit, measure_verifier, train_verifier
from agentraft_ray.evaluation._training.dataset import LabelledOutput
from agentraft_ray.taxonomy import score_of
from agentraft_ray.verifier import FaithfulnessVerifier, LabelledCase, offending_values, read_cases
from agentraft_ray.verifier.calibration._measurement import verify_cases
from agentraft_ray.verifier.vllm._spans import build_question, span_verdict
from benchmarks.__main__ import main as benchmarks
from tests.evaluation.training.command import verifier_command
from tests.evaluation.training.tickets import orders, write_lines

pytestmark = pytest.mark.training

QUICKLY = "--learning_rate 3e-3 --num_train_epochs 4"
LINES = orders(400)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """Return a random token classifier with the default labels, as LettuceDetect saves it."""
    import transformers

    folder = tmp_path_factory.mktemp("base")
    transformers.set_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.ModernBertConfig(num_hidden_layers=2, **sizes)
    transformers.ModernBertForTokenClassification(config).save_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained("answerdotai/ModernBERT-base")
    tokenizer.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def trained(base, tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    files = write_lines(folder / "training.jsonl", LINES[:60])
    test = write_lines(folder / "test.jsonl", LINES[60:100])
    options = {"method": "spans", "model": base, "trainer_options": QUICKLY, "force": True}
    result = asyncio.run(train_verifier(folder / "model", files=files, test=test, **options))
    return result, read_cases(test)


async def test_rows_of_the_base_model_never_test_its_successor(trained, tmp_path):
    options = {"method": "spans", "model": trained[0].address, "force": True}
    options |= {"trainer_options": "--max_steps 1"}
    files = write_lines(tmp_path / "new.jsonl", LINES[100:160])
    test = write_lines(tmp_path / "test.jsonl", LINES[:40] + LINES[160:200])
    result = await train_verifier(tmp_path / "next", files=files, test=test, **options)
    assert len(result.scores) == 40
    old = write_lines(tmp_path / "old.jsonl", LINES[:100])
    with pytest.raises(InvalidConfig, match="have not trained the verifier"):
        await measure_verifier(FaithfulnessVerifier(model=result.address), old)


async def test_training_avoids_the_attention_of_cudnn(base, tmp_path, monkeypatch):
    import torch
    import transformers

    uses_cudnn = []
    training_step = transformers.Trainer.training_step

    def note_step(*arguments):
        uses_cudnn.append(torch.backends.cuda.cudnn_sdp_enabled())
        return training_step(*arguments)

    monkeypatch.setattr(transformers.Trainer, "training_step", note_step)
    files = write_lines(tmp_path / "training.jsonl", LINES[:60])
    test = write_lines(tmp_path / "test.jsonl", LINES[60:100])
    options = {"method": "spans", "model": base, "trainer_options": "--max_steps 1", "force": True}
    await train_verifier(tmp_path / "model", files=files, test=test, **options)
    assert set(uses_cudnn) == {False}
    assert torch.backends.cuda.cudnn_sdp_enabled()


def question_of(folder, case):
    model = FaithfulnessVerifier(model=folder)._model
    tokenizer = load_tokenizer(model._model.files)
    return model, tokenizer, build_question(case.request, tokenizer, model._prompter)


@pytest.mark.parametrize("goal", ["What is the capital of France?", ""])
@pytest.mark.parametrize("passages", [["Paris is the capital."], ["It is Paris.", "Größe: 日本語"]])
async def test_token_scores_equal_those_of_lettucedetect(goal, passages, base):
    detectors = pytest.importorskip("lettucedetect.detectors.transformer")
    output = "The capital is Paris.\n\nIt has 69  million people, naïvely 😀."
    detector = detectors.TransformerDetector(str(base), device="cpu")
    tokens = detector.predict(passages, output, goal or None)
    case = LabelledCase.of(output, goal=goal, inputs={"context": passages})
    model, _, question = question_of(base, case)
    scores = await model._model.score(question.inputs, 60)
    expected = [token["prob"] for token in tokens[:-1]]  # Its last token is the separator.
    assert question.risks(scores.probabilities) == pytest.approx(expected, abs=1e-6)
    assert max(expected) - min(expected) > 0.1
    assert score_of(await model.verify(case.request)) == pytest.approx(max(expected), abs=1e-6)


@pytest.mark.parametrize("form", ["NFC", "NFD"])
@pytest.mark.parametrize("span", ["Zoë's café", "1,250.50 EUR", "naïve", "Oslo"])
def test_labelled_span_is_the_quoted_span(span, form, base):
    from agentraft_ray.evaluation._training.spans import _training_rows

    text = "Zoë's café 😀 took  1,250.50 EUR.\n\n- A naïve guest, from Oslo"
    text, span = (unicodedata.normalize(form, part) for part in (text, span))
    case = LabelledCase.from_dict({"sources": "A note", "output": text, "spans": [span]})
    model, tokenizer, question = question_of(base, case)
    [row] = _training_rows(LabelledOutput(case), tokenizer, model._prompter)
    risks = [label for label in row["labels"] if label >= 0]
    verdict = span_verdict(text, question, risks, tokenizer, 0.5)
    assert offending_values(verdict.evidence) == [span]


async def test_trained_model_quotes_the_spans_that_it_has_learned(trained):
    result, cases = trained
    verifier = pickle.loads(pickle.dumps(FaithfulnessVerifier(model=result.address)))
    verdicts = await verify_cases(verifier, cases)
    assert list(map(score_of, verdicts)) == pytest.approx(result.scores, abs=1e-5)
    assert verifier.pass_threshold == result.pass_threshold
    for line, verdict in zip(LINES[60:100], verdicts, strict=True):
        if line["spans"]:
            assert (verdict.passed, offending_values(verdict.evidence)) == (False, line["spans"])
    assert result.report.baseline.name == "FaithfulnessVerifier"
    assert f"FaithfulnessVerifier(model={result.address!r})" in str(result)


async def test_training_rows_do_not_measure_the_model(trained):
    verifier = FaithfulnessVerifier(model=trained[0].address)
    with pytest.raises(InvalidConfig, match="have not trained the verifier"):
        await measure_verifier(verifier, map(LabelledCase.from_dict, LINES[:60]))


def test_rejected_model_is_saved_by_force_without_training_again(base, tmp_path, capsys):
    files = write_lines(tmp_path / "labels.jsonl", LINES[:60])
    command = ["train", str(files), "--method=spans", f"--model={base}", f"--out={tmp_path}/m"]
    command.append("--trainer-options=--learning_rate 0")
    assert verifier_command(command) == 1
    assert "the interval of its gain" in capsys.readouterr().out
    assert verifier_command([*command, "--force"]) == 0
    assert "Resuming from checkpoint 12" in capsys.readouterr().out


def answer(ctx):
    return LINES[ctx.task.inputs["id"]]["output"]


def rows(numbers):
    return [{"id": number, "note": LINES[number]["sources"]} for number in numbers]


async def test_calibration_sets_the_threshold(trained):
    verifier = FaithfulnessVerifier(model=trained[0].address, pass_threshold=0)
    labelled = [
        row | {"right": LINES[row["id"]]["output"].split(". ")[0].removesuffix(".") + "."}
        for row in rows(range(100, 390))
    ]
    async with wrap(Step("answer", answer, verifier=verifier), store="memory") as shop:
        batch = shop.batch(labelled, name="j", goal="Answer", id_column="id", answer_column="right")
        await batch.aio.run()
        await Audit(shop, "j").draw(shop, size=290)
        bound = (await Audit(shop, "j").calibrate(max_error_rate=0.1)).bound
    step = Step("answer", answer, verifier=verifier, calibration=bound)
    async with wrap(step, store="memory") as shop:
        results = [await shop.run(Task("Answer", row)) for row in rows([392, 393])]
    assert [result.status for result in results] == ["succeeded", "waiting"]


@pytest.mark.ray
def test_verifier_actors_give_the_same_verdicts(trained):
    step = Step("answer", answer, verifier=FaithfulnessVerifier(model=trained[0].address))
    scores = []
    with Cluster.launch() as cluster:
        for place in ({"store": "memory"}, {"cluster": cluster}):
            with wrap(step, **place) as shop:
                batch = shop.batch(
                    rows(range(100, 180, 2)), name="j", goal="Answer", id_column="id"
                )
                batch.run()
                scores.append([row.score for row in batch.rows()])
    assert scores[1] == pytest.approx(scores[0], abs=1e-5)
    assert len(set(scores[0])) > 10


def test_benchmark_scores_each_set_and_another_domain(base, tmp_path, capsys):
    lines = [
        line
        | {"id": str(number), "set": "orders" if number < 240 else "other", "group": str(number)}
        | {"sources": {"note": line["sources"]}, "wrong": bool(line["spans"])}
        | ({} if number < 240 else {"spans": None})
        for number, line in enumerate(LINES[:320])
    ]
    (tmp_path / "data").mkdir()
    write_lines(tmp_path / "data" / "lines.jsonl", lines)
    options = [f"--data={tmp_path}/data", f"--model={base}", f"--trainer-options={QUICKLY}"]
    command = ["verifiers", "spans", "--labels=60", f"--json={tmp_path}/found.json", *options]
    assert benchmarks(command) == 0
    printed = [line.split() for line in capsys.readouterr().out.splitlines() if "60 labels" in line]
    assert [(line[0], line[4]) for line in printed] == [
        (name, "100.0") for name in ("orders", "mean", "other")
    ]
    ids = json.loads((tmp_path / "found.json").read_text())["rows"]
    assert set(ids["threshold"]).isdisjoint(ids["test"])
