"""Piece exchange: nodes that want the same blobs send each other the pieces that they have, in any order.

Each participating node is both a downloader and an uploader.

**The downloader** (`download_policy`) fetches several pieces at a time. Each request lists the pieces that the node
lacks, and marks one as urgent if the runtime has waited long for it. The downloader prefers a member that has just sent
it a piece, and otherwise asks another known participant.

**The uploader** (`upload_policy`) responds at once: it sends a piece, or reports that it has no free upload slot, or
that it has none of the requested pieces. It picks the requested piece that it has sent least often, so rare pieces
spread first without a global plan. It also forwards a piece that it is still receiving, if the piece arrives at about
the usual rate. Each response names other participants.

**Invariants.** A node uploads a piece only if it has more bytes of that piece than the downloader, so bytes never flow
in a circle. An uploader does not queue requests, and no downloader depends on a single uploader. Each request for a
blob includes the node's first missing piece, unless that piece is already arriving.

Pieces are used when all of these conditions hold. Other blobs are streamed from one peer, which costs less CPU.

- The blob is large, and many nodes want it at once (`mirror.p2p.pieces.uploader.STREAMS_MAX`).
- The zone is too large for a chain.
- Both agents have the setting `pieces` on.

`mirror.p2p.coordination` still decides which node downloads from the registry. The two policies do no I/O: time and
randomness are arguments.
"""
