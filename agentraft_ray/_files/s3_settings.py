"""Gives pyarrow the S3 settings that boto3 resolves, so that both reach the same store.

pyarrow finds credentials in the same places as boto3, and renews them itself. It ignores the
certificates of `AWS_CA_BUNDLE`, and the settings `endpoint_url` and `ca_bundle` of a profile.
"""

import functools
import os
import urllib.parse
from typing import Any

from agentraft_ray._util.extras import importing_extra

_MAX_CACHED_BUCKETS = 64
_TIMEOUT_S = 10


def with_s3_settings(url: str) -> str:
    """Return an S3 URL for `FileSystem.from_uri`, or any other URL unchanged. This call blocks.

    The options in the URL's own query take precedence.

    Raises:
        OSError: The AWS configuration is invalid, or the bucket's region cannot be found.
    """
    parts = urllib.parse.urlsplit(url, allow_fragments=False)
    given = dict(urllib.parse.parse_qsl(parts.query))
    if parts.scheme != "s3" or "endpoint_override" in given:
        return url
    variables = frozenset(item for item in os.environ.items() if item[0].startswith("AWS_"))
    query = urllib.parse.urlencode(
        _settings(parts.netloc, variables) | given, quote_via=urllib.parse.quote
    )
    return parts._replace(query=query).geturl()


@functools.lru_cache(_MAX_CACHED_BUCKETS)
def _settings(bucket: str, _variables: object) -> dict[str, str]:
    """Return pyarrow's options for a bucket. `_variables` is only a part of the cache's key."""
    with importing_extra("An s3:// location", "archive"):
        from botocore.exceptions import BotoCoreError  # noqa: PLC0415
        from botocore.session import get_session  # noqa: PLC0415

    settings: dict[str, str | None] = {}
    try:
        session = get_session()
        authority = session.get_config_variable("ca_bundle") or os.getenv("REQUESTS_CA_BUNDLE")
        settings["tls_ca_file_path"] = authority
        client = _anonymous_client(session)
        default = _anonymous_client(session, ignore_configured_endpoint_urls=True)
        if client.meta.endpoint_url != default.meta.endpoint_url:
            settings["scheme"], _, address = client.meta.endpoint_url.partition("://")
            settings["endpoint_override"] = address.rstrip("/")
            settings["region"] = session.get_config_variable("region")
        elif authority:  # pyarrow would look up the region without these certificates.
            settings["region"] = _bucket_region(client, bucket)
    except (BotoCoreError, ValueError) as error:
        raise OSError(f"s3://{bucket}: {error}") from error
    return {name: value for name, value in settings.items() if value}


def _anonymous_client(session: Any, **options: bool) -> Any:
    """Return an S3 client, without the slow search for credentials."""
    from botocore import UNSIGNED  # noqa: PLC0415
    from botocore.config import Config  # noqa: PLC0415

    timeouts = {"connect_timeout": _TIMEOUT_S, "read_timeout": _TIMEOUT_S}
    return session.create_client(
        "s3", config=Config(signature_version=UNSIGNED, **timeouts, **options)
    )


def _bucket_region(client: Any, bucket: str) -> str | None:
    """Return the region of a bucket, which S3 also names when it denies access."""
    try:
        response = client.head_bucket(Bucket=bucket)
    except client.exceptions.ClientError as error:
        response = error.response
    region: str | None = response["ResponseMetadata"]["HTTPHeaders"].get("x-amz-bucket-region")
    return region
