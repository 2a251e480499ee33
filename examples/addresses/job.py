"""The pipeline and its checks. The checks see the input and reference data, never the answer.

`MODEL` holds one or more models, separated by commas: ``provider:name`` or ``openai:name@URL``.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from agentraft_ray import ErrorType, Pipeline, Step, Task, Vote, llm
from agentraft_ray.verifier import AllOf, CallableVerifier, GroundingVerifier, VerifyInput
from examples.addresses.data import is_city, is_postcode, plain

INSTRUCTIONS = """Extract the city, the postcode and the two-letter ISO country code.
The country is never a name or a state: CA, TX and NY are in US, and England is GB.

Address: Nordlicht Funk GmbH, Hafenweg 12 Bremen 28195
{"city": "Bremen", "postcode": "28195", "country": "DE"}

Address: BLUE MESA NETWORKS, 4100 CANYON ROAD SANTA ROSA CA 95401
{"city": "SANTA ROSA", "postcode": "95401", "country": "US"}

Address: Lantu Optics Co., Ltd, No.8 Keji Road, Gaoxin District Chengdu Sichuan 610041
{"city": "Chengdu", "postcode": "610041", "country": "CN"}"""


@dataclass
class Address:
    city: str
    postcode: str
    country: str


def postcode_format(request: VerifyInput) -> bool:
    """The country must be an ISO code, and the postcode must have that country's format."""
    return is_postcode(request.output.postcode, request.output.country)


def postcode_position(request: VerifyInput) -> bool:
    """The postcode must follow the city. An earlier number belongs to the street."""
    rest = plain(request.task.inputs["text"]).partition(plain(request.output.city) or " ")[2]
    return plain(request.output.postcode) in rest


def known_city(request: VerifyInput) -> bool:
    """The city must exist in the country."""
    return is_city(request.output.city, request.output.country)


def same_address(address: Address, _: Task) -> tuple[str, ...]:
    """Return the key by which replies are compared with each other and with the known answer."""
    return plain(address.city), plain(address.postcode), plain(address.country)


verifier = AllOf(
    GroundingVerifier(slots={"city": "inputs.text", "postcode": "inputs.text"}),
    *(
        CallableVerifier(check, error_type=ErrorType.CONTRADICTION, blocking=True)
        for check in (postcode_format, postcode_position, known_city)
    ),
)

entries = [entry.partition("@http") for entry in os.environ["MODEL"].replace(",", " ").split()]
models = [name for name, _, _ in entries]
urls = {name: f"http{rest}" for name, _, rest in entries if rest}
# A provider's key is never sent to another server.
api_keys = dict.fromkeys(urls, os.environ.get("SERVER_API_KEY", "none"))
extract = llm(
    "Address: {text}", system=INSTRUCTIONS, output=Address, base_url=urls, api_key=api_keys
)
# One stage has no retries, so a rejected row waits for review. Hints do not help a small model.
vote = Vote(voters=[models], key=same_address)
pipeline = Pipeline([Step("extract", extract, vote=vote, version="1")], "addresses")
