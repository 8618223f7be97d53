"""A rollout in pieces: nodes that want the same blobs send each other what they have of them, in any order.

**The downloader** (`download_policy`) fetches several pieces at a time. Each request lists the pieces that it lacks,
and marks one as urgent if the runtime has waited long for it. It asks the member that has just sent a piece, or else
one that it heard of recently.

**The uploader** (`upload_policy`) answers at once: with a piece, or that it is full, or that it has nothing. It picks
the requested piece that it has sent least often, so rare pieces spread first without a global plan. It forwards a piece
that is still arriving, if that arrives at about the usual rate. Each response names other members that take part.

**Invariants.** A downloader has less of a piece than its uploader, so bytes never flow in a circle. No uploader waits
for a downloader, and no downloader depends on one uploader. A node always asks for the first piece that it lacks.

Pieces are for large blobs that many nodes want at once (`mirror.p2p.pieces.uploader.STREAMS_MAX`), in zones that are
too large for a chain, between agents that have the setting `pieces` on. All else is streamed, which costs less CPU.
`mirror.p2p.coordination` still decides which node asks the registry. The two policies are pure: time and randomness are
arguments.
"""
