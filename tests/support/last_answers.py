"""The oracle for private images: what a registry has last said to whom, taken from its own answers.

It knows nothing of the agents. `may_get` is all that a client may get, and `is_covered` what it must get in an outage.
"""

from tests.support.teams import KEY, Image, Registry, Said

AGENTS_LOGIN = "the agent's login"


class LastAnswers:
    """`added` is what a node has added to a request: None, `KEY` or `AGENTS_LOGIN`. `own_login` is the agents'.

    `added_on` returns what the node with a name would add.
    """

    def __init__(self, registry: Registry, own_login: str, added_on) -> None:
        self._added_on = added_on
        registry.heard = self._hear
        self._registry = registry
        self._own_login = own_login
        self._allows = {}  # by repository, login and added
        self._images = {}  # the same with an open image's manifest in place of the login
        self._covered = set()  # the keys of both whose yes nothing has put in doubt since
        self._suspended = set()  # by login and added
        self.refused = set()  # the repositories that have refused a client without a password
        self.was_open = set()  # the repositories that were served without a password, to any node

    def may_get(self, image: Image, login: str | None, added: str | None) -> bool:
        name = image.repository.name
        has_grant = any(self._allows.get((name, login, each)) for each in (None, added))
        is_open = any(self._allows.get((name, None, each)) for each in (None, added))
        has_image = any(self._images.get((name, image.manifest, each)) for each in (None, added))
        return is_open or has_image or (has_grant and (login, added) not in self._suspended)

    def is_public(self, image: Image) -> bool:
        return self.may_get(image, None, None)

    def is_covered(self, image: Image, login: str | None, added: str | None) -> bool:
        name = image.repository.name
        whose = None if added == AGENTS_LOGIN else added
        has_grant = (name, login, whose) in self._covered and name not in self.was_open
        return has_grant or any((name, each, added) in self._covered for each in (None, image.manifest))

    def _hear(self, said: Said) -> None:
        name, login, added = said.repository, said.login, said.key
        if login == self._own_login:
            login, added = None, AGENTS_LOGIN
        data = self._registry.objects.get(name, {}).get(said.reference)
        if said.allows:
            self._allowed(name, data, login, added, is_wrong=said.is_wrong)
            return
        # An agent sees no password for a repository that its own login has opened.
        is_unseen = login and self._added_on(said.node) == AGENTS_LOGIN and self._allows.get((name, None, AGENTS_LOGIN))
        if not is_unseen:
            self._allows[name, login, added] = False
        if login is None:
            self._images[name, data, added] = False
            if not said.is_wrong:
                self.refused.add((name, added))
        self._covered -= {each for each in self._covered if self._is_in_doubt(each, name, login, said)}
        # An agent does not see a login for an open repository, and takes a fresh look only at a token server.
        if said.is_rejected and said.node and name and name not in self.was_open:
            self._suspended.add((login, added))

    def _allowed(self, name: str, data: bytes, login: str | None, added: str | None, *, is_wrong: bool) -> None:
        registry = self._registry
        asker = self._own_login if added == AGENTS_LOGIN else login
        is_for_all = registry.is_open(name, data) and not registry.allows(name, asker, added if added == KEY else None)
        if login is None or is_for_all:
            self._images[name, data, added] = True
        if not is_for_all:
            self._allows[name, login, added] = True
        self._suspended -= {each for each in self._suspended if each[0] == login}
        if login is None or registry.allows(name, None, added):
            self.was_open.add(name)
        if is_wrong or (login and registry.is_open(name, data)):
            return
        is_whole = login or not (is_for_all or (name, added) in self.refused)
        self._covered.add((name, login if is_whole else data, added))

    @staticmethod
    def _is_in_doubt(covered: tuple, name: str, login: str | None, said: Said) -> bool:
        if login is None:
            return covered[0] == name and not isinstance(covered[1], str)
        return covered[1] == login and (covered[0] == name or said.is_rejected or not said.reference)
