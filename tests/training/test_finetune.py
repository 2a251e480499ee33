"""Fine-tuning: the result is a model that `VLLMVerifier` opens and transformers loads, and it has learned what was labelled."""

from __future__ import annotations

from pathlib import Path

import pytest

from agentraft_ray import Step, Task, VerifyInput
from agentraft_ray._training.__main__ import main
from agentraft_ray.verifier import LabelledCase, VLLMVerifier
from agentraft_ray.verifier._prompt import classifier_texts
from agentraft_ray.verifier.calibration._cases import write_cases

pytestmark = pytest.mark.training
WORDS = "request answer fine broken item number the is".split()


@pytest.fixture(scope="module", params=["encoder", "instruct model"])
def base(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model of two small layers with random weights: it trains in seconds."""
    import tokenizers
    import torch
    import transformers

    place = tmp_path_factory.mktemp("base")
    vocabulary = {word: at for at, word in enumerate(["[UNK]", "[PAD]", ":", *map(str, range(100)), *WORDS])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="[UNK]"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, unk_token="[UNK]", pad_token="[PAD]").save_pretrained(place)
    torch.manual_seed(0)
    size = {"vocab_size": len(vocabulary), "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 64}
    if request.param == "encoder":
        transformers.BertModel(transformers.BertConfig(**size, max_position_embeddings=256)).save_pretrained(place)
    else:
        transformers.LlamaForCausalLM(transformers.LlamaConfig(**size, max_position_embeddings=256)).save_pretrained(place)
    return place


def test_a_small_model_learns_what_was_labelled_and_can_be_served(base: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    import torch
    import transformers

    def output(number: int) -> str:
        return f"the item {number} is {'fine' if number % 2 else 'broken'}"

    cases = [LabelledCase.of(output(number), "NONE" if number % 2 else "FORMAT", step_goal="the number") for number in range(80)]
    write_cases(tmp_path / "cases.jsonl", cases)
    words = ["--model", str(base), "--epochs", "12", "--learning-rate", "0.01", "--rank", "4", "--max-prompt-tokens", "256"]
    assert main(["train", str(tmp_path / "cases.jsonl"), "--out", str(tmp_path / "judge"), *words]) == 0
    assert "recall" in capsys.readouterr().out
    verifier = VLLMVerifier(tmp_path / "judge")  # which looks at all files
    assert verifier.name.startswith("vllm:judge@")
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "judge")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "judge").eval()
    said = []
    for number in range(80, 90):
        (text,) = classifier_texts(VerifyInput(Task(""), Step("step", str, "the number"), output(number)), 256)
        with torch.inference_mode():
            said.append(model.config.id2label[int(model(**tokenizer(text, return_tensors="pt")).logits.argmax())])
    assert said == ["FORMAT", "PASS"] * 5


def test_cases_that_are_all_right_teach_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_cases(tmp_path / "cases.jsonl", [LabelledCase.of(f"text {number}") for number in range(20)])
    assert main(["train", str(tmp_path / "cases.jsonl"), "--out", str(tmp_path / "judge")]) == 2
    assert "label right and wrong outputs" in capsys.readouterr().err
