"""The fixtures of the tests of `llm`, which use the providers' real SDKs."""

from tests.certificates import one_authority  # noqa: F401 - a fixture
from tests.providers.conftest import isolated_environment, server  # noqa: F401 - fixtures
from tests.rate_limits import granted  # noqa: F401 - a fixture
