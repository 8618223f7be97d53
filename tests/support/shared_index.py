"""Stands in for gossip with one index that all agents share without delay."""

from mirror.p2p.cluster.keys import group_of


class Member:
    """One agent's view of the shared index."""

    def __init__(self, index, groups=group_of):
        self.index, self.slot, self.own, self.group_of = index, index.claim_slot(), {}, groups
        self.groups_grown_since = index.groups_grown_since

    @property
    def group_changes(self):
        return self.index.group_changes

    def keys_in_group(self, group):
        return [key for key in self.index.keys_in_group(group) if self.group_of(key)]

    def holds(self, key):
        return key in self.own

    def holders(self, key, limit):
        return [slot for slot in self.index.slots(key) if slot != self.slot][:limit]

    def add(self, key):
        if key not in self.own:
            [self.own[key]] = self.index.insert(self.slot, [key])

    def remove(self, key):
        if key in self.own:
            self.index.discard(self.slot, self.own.pop(key))

    def forget(self):
        for key in list(self.own):
            self.remove(key)
