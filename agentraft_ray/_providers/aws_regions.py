"""The AWS region of a request to Bedrock, and the geography that may serve it."""

import re
from collections.abc import Mapping
from functools import lru_cache

from agentraft_ray._providers.registry import BEDROCK_REGION

# The prefix of an inference profile, with the regions from which it is used. The profile "apac"
# is omitted, because it spans many jurisdictions.
_GEOGRAPHIES = {
    "us-gov": r"us-gov-.+",
    "us": r"us-(?:east|west)-\d+",
    "eu": r"eu-(?!iso).+",
    "ca": r"ca-.+",
    "jp": r"ap-northeast-[13]",
    "au": r"ap-southeast-[24]",
}


def region_in(environ: Mapping[str, str]) -> str | None:
    """Return the region that `environ` sets. boto3 itself ignores ``AWS_REGION``."""
    return environ.get("AWS_REGION") or environ.get("AWS_DEFAULT_REGION") or None


def aws_region(environ: Mapping[str, str]) -> str:
    """Return the region of the environment or of the AWS profile, or else `BEDROCK_REGION`."""
    profile = environ.get("AWS_DEFAULT_PROFILE") or environ.get("AWS_PROFILE") or None
    file = environ.get("AWS_CONFIG_FILE") or "~/.aws/config"
    return region_in(environ) or _profile_region(file, profile) or BEDROCK_REGION


@lru_cache(maxsize=16)
def _profile_region(file: str, profile: str | None) -> str | None:
    try:
        from botocore.exceptions import BotoCoreError  # noqa: PLC0415 - optional dependency
        from botocore.session import Session  # noqa: PLC0415
    except ImportError:
        return None
    session = Session(profile=profile)
    session.set_config_variable("config_file", file)
    try:
        region: str | None = session.get_scoped_config().get("region")
    except BotoCoreError:  # The first request reports a missing profile.
        return None
    return region


def geography_of(region: str) -> str:
    """Return the prefix of the inference profiles for a region's geography, or "" if it has none.

    >>> geography_of("eu-central-1"), geography_of("sa-east-1")
    ('eu', '')
    """
    return next((name for name, it in _GEOGRAPHIES.items() if re.fullmatch(it, region)), "")


def with_geography(profile: str, geography: str) -> str:
    """Return the inference profile of the same model for another geography."""
    return f"{geography}.{profile.partition('.')[2]}"
