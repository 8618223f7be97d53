"""Bearer tokens in the form of a JWT, without a valid signature."""

import base64

import orjson


def jwt(claims: object) -> str:
    return "Bearer a." + base64.urlsafe_b64encode(orjson.dumps(claims)).rstrip(b"=").decode() + ".c"
