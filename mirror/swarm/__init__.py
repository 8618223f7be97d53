"""A roll-out in pieces: nodes that want the same objects give each other what they have of them, in any order.

**Taker.** A node has `taking.TAKES` pieces on their way at a time. It asks a member, and says which pieces it lacks
(`pieces.Wanted`). Whoever just gave it one is asked for the next; else one of the members it heard of last. If its
runtime has waited long for a piece, it says so, and gets that one before all others.

**Giver.** It gives `giving.GIVES` pieces at a time and answers at once, always: with a piece, or that it is full, or
that it has nothing. Of the pieces that the taker lacks it chooses the one that it gave least often, and of those the
first. So what is rare spreads first, and nobody needs a plan. It passes on a piece that is still coming, if that comes
about as fast as usual. Each answer names others that take part.

**What holds always.** A taker has less of a piece than its giver, so nobody gets bytes through itself. No giver waits
for a taker, and no taker for one giver. The first piece that a node lacks is always among those that it asks for.

**When.** Pieces are for large objects that many want at the same time (`mirror.peers.piece_giver.STREAMS_MAX`), in
zones with more nodes than a chain may have (`mirror.peers.upload_slots.CHAIN_MAX`). All else goes from node to node as
a stream, which costs less CPU, and so does all between a node that knows pieces and one that does not: an older one, or
one where the setting `pieces` is off.

Who may ask the registry is decided as ever (`mirror.herd`): whoever leads reads the object in order, and gives like
everybody else. All of this package is pure: time and chance are arguments.
"""
