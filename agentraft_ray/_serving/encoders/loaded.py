"""The tokenizers and linear layers of trained models, read once in each process.

They are not attributes of a verifier or step, because a cluster receives those in pickled form.
"""

import threading

from cachetools import LRUCache, cached

from agentraft_ray._serving.encoders.classifier import Classifier
from agentraft_ray._serving.encoders.tokenizer import Tokenizer
from agentraft_ray._serving.model_files import ModelFiles

MAX_CACHED_MODELS = 16


@cached(LRUCache(MAX_CACHED_MODELS), lambda files: files.digest, condition=threading.Condition())
def load_tokenizer(files: ModelFiles) -> Tokenizer:
    """Return the tokenizer of a trained encoder."""
    assert files.base is not None
    return Tokenizer(files.base.read("tokenizer.json"))


@cached(LRUCache(MAX_CACHED_MODELS), lambda files: files.digest, condition=threading.Condition())
def load_classifier(files: ModelFiles) -> Classifier:
    """Return the linear layers of a classifier."""
    assert files.base is not None
    return Classifier.read(files.base)
