"""``agentraft verifier train`` on tiny models with random weights."""

from __future__ import annotations

import asyncio
import json
import random
import re
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray.verifier import VLLMPairClassifier, VLLMVerifier
from agentraft_ray.verifier._engine_settings import Scores
from agentraft_ray.verifier.faithfulness._pair_classifier import LocalPairClassifier
from benchmarks.verifiers.command import training_documents
from tests.evaluation.training.command import verifier_command

pytestmark = pytest.mark.training


def tiny_model(folder: Path, labels: list[str]) -> Any:
    import tokenizers
    import torch
    import transformers

    vocabulary = {
        word: at for at, word in enumerate("[PAD] [UNK] [CLS] [SEP] Lamp Desk fine broken".split())
    }
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="[UNK]"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    words.post_processor = tokenizers.processors.TemplateProcessing(
        "[CLS] $A [SEP]", "[CLS] $A [SEP] $B:1", [("[CLS]", 2), ("[SEP]", 3)]
    )
    special = {"unk_token": "[UNK]", "pad_token": "[PAD]", "sep_token": "[SEP]"}
    inputs = ["input_ids", "token_type_ids", "attention_mask"]
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, model_input_names=inputs, **special
    ).save_pretrained(folder)
    torch.manual_seed(0)
    size = {
        "vocab_size": len(vocabulary),
        "hidden_size": 32,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "intermediate_size": 32,
    }
    config = transformers.BertConfig(
        **size, initializer_range=0.2, id2label=dict(enumerate(labels))
    )
    model = transformers.BertForSequenceClassification(config).eval()
    model.save_pretrained(folder)
    return model


def write_outputs(path: Path, has_spans: bool) -> str:
    """Write outputs that are wrong if they contain "broken".

    The sources contain every word, so the lexical stage cannot detect the wrong outputs.
    """
    with path.open("w") as file:
        for at in range(60):
            row = {
                "sources": f"Item {at}: Fine Broken Lamp Desk",
                "output": "Lamp fine. Desk fine.",
                "label": "supported",
            }
            wrong = {
                "output": "Lamp fine. Desk broken.",
                "label": "unsupported",
                "spans": [[16, 22]] * has_spans,
            }
            print(json.dumps(row | wrong if at % 2 else row), file=file)
    return str(path)


@pytest.mark.parametrize(
    ("has_spans", "labels"),
    [(True, ["contradiction", "entailment", "neutral"]), (False, ["relevance"])],
)
def test_model_learns_which_sentence_is_wrong(
    has_spans: bool, labels: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tiny_model(tmp_path / "base", labels)
    out = tmp_path / "model"
    outputs = write_outputs(tmp_path / "outputs.jsonl", has_spans)
    options = [
        "--method=sentences",
        "--trainer-options=--num_train_epochs 12 --learning_rate 0.003",
    ]
    assert (
        verifier_command(["train", outputs, f"--model={tmp_path}/base", f"--out={out}", *options])
        == 0
    )
    assert re.search(r"AUROC +0.50 .* 1.00 ", capsys.readouterr().out)
    assert len(training_documents(out)) == 45

    classifier = LocalPairClassifier(out)
    pairs = [
        ("sources: Item 99: Fine Broken Lamp Desk", sentence)
        for sentence in ("Lamp fine.", "Desk broken.")
    ]
    scores = asyncio.run(classifier.classify(pairs, 600))
    assert isinstance(scores, Scores)
    assert classifier.labels == VLLMPairClassifier(out).labels == ("supported", "unsupported")
    assert [round(row[1]) for row in scores.probabilities] == [0, 1]


def test_nli_head_is_converted_to_two_labels(tmp_path: Path) -> None:
    from agentraft_ray.evaluation._training.sentences import _load

    base = tiny_model(tmp_path, ["CONTRADICTION", "ENTAILMENT", "NEUTRAL"])
    tokenizer, model = _load(str(tmp_path))
    tokens = tokenizer("Lamp fine", "Desk broken", return_tensors="pt")
    contradiction, entailment, neutral = base(**tokens).logits[0].tolist()
    assert model(**tokens).logits[0].tolist() == pytest.approx(
        [entailment / 2, (contradiction + neutral) / 4], abs=1e-5
    )


def test_only_the_top_layers_are_trained(tmp_path: Path) -> None:
    from agentraft_ray.evaluation._training.sentences import _freeze

    model = tiny_model(tmp_path, ["a", "b"])
    _freeze(model, 1)
    frozen = {name for name, parameter in model.named_parameters() if not parameter.requires_grad}
    assert frozen == {
        name for name, _ in model.named_parameters() if "embeddings" in name or "layer.0." in name
    }


def test_invalid_base_model_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    outputs = write_outputs(tmp_path / "outputs.jsonl", True)
    assert (
        verifier_command(
            ["train", outputs, "--model", str(tmp_path), "--out", str(tmp_path / "model")]
        )
        == 2
    )
    assert "--model must be a folder or a Hugging Face id" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("is_shuffled", "options", "code"), [(False, [], 0), (True, [], 1), (True, ["--force"], 0)]
)
def test_head_is_saved_only_with_a_gain_or_by_force(
    is_shuffled: bool, options: list[str], code: int, tmp_path: Path
) -> None:
    tiny_model(tmp_path / "base", ["a", "b"])
    outputs = [{"Lamp": "fine"}, {"Lamp": "broken"}, ["Desk"]] * 30 + ["Lamp"]
    labels = ["NONE", "CONTRADICTION", "FORMAT"] * 30 + ["INCOMPLETE"]  # One fold lacks a class.
    if is_shuffled:
        random.Random(0).shuffle(labels)
    with (data := tmp_path / "labels.jsonl").open("w") as file:
        for at, (output, label) in enumerate(zip(outputs, labels, strict=True)):
            row = {"sources": f"{at} Lamp Desk fine broken", "output": output, "label": label}
            print(json.dumps(row), file=file)
    out = tmp_path / "models" / "head"
    command = ["train", str(data), f"--model={tmp_path}/base", f"--out={out}", *options]
    assert verifier_command(command) == code
    assert list(out.parent.iterdir()) == [out] * (code == 0)
    if code == 0:
        assert VLLMVerifier(out)._model.labels == ("PASS", "CONTRADICTION", "INCOMPLETE", "FORMAT")
