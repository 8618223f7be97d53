"""The route at which the workloads' pod has their pull secrets checked (`mirror.prefetch.cover.workload_secrets`).

    POST /-/pull-secrets   {"asker": ID, "asking_s": 40, "pairs": [[IMAGE, HEADER or null]], "retired": [...]}
                           {"node": NAME, "verdicts": ["accepted"], "retired": [true]}

Every local client may ask. It learns and changes only what concerns a password that it has, as with a pull.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final

import orjson
from starlette.requests import ClientDisconnect
from starlette.routing import Route

from mirror.admin.api.routes import as_json
from mirror.core.oci import InvalidReferenceError, parse_image_name
from mirror.pull.access.password_checks import PasswordCheck, PasswordVerdict

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from mirror.prefetch.cover.lent_passwords import LentPasswords
    from mirror.pull.access.password_checks import PasswordChecks

PATH: Final = "/-/pull-secrets"
ASKER_CHARACTERS_MAX: Final = 64


def pull_secrets_route(checks: PasswordChecks, lent: LentPasswords, node: str) -> Route:
    """Create the route to add to the client listener."""

    async def check(each: PasswordCheck, ask_until: float) -> PasswordVerdict:
        await asyncio.sleep(0)  # pulls go first
        verdict = await checks.check(each, ask_until)
        if each.password and verdict is PasswordVerdict.ACCEPTED:
            lent.lend(each.repository, each.password)
        elif each.password:
            lent.withdraw(each.repository, each.password)
        return verdict

    def retire(each: PasswordCheck) -> bool:
        lent.withdraw(each.repository, each.password or "")
        return checks.retire(each.repository, each.password or "")

    async def answer(request: Request) -> Response:
        try:
            document = orjson.loads(await request.body())
            ask_until = asyncio.get_running_loop().time() + document["asking_s"]
            pairs = _read(document, "pairs")
            retired = _read(document, "retired")
        except ClientDisconnect, InvalidReferenceError, LookupError, TypeError, ValueError:
            return as_json({"error": "the body is no list of images and passwords"}, 400)  # it must quote none
        verdicts = await asyncio.gather(*(check(each, ask_until) for each in pairs))
        return as_json({"node": node, "verdicts": verdicts, "retired": list(map(retire, retired))})

    return Route(PATH, answer, methods=["POST"])


def _read(document: Any, key: str) -> list[PasswordCheck]:
    asker = str(document["asker"])[:ASKER_CHARACTERS_MAX]
    return [
        PasswordCheck(*parse_image_name(str(image)), str(password) if password else None, asker)
        for image, password in document[key]
    ]
