"""Constants with which an agent downloads each layer above 8 MB in parallel ranges, whether or not that is faster."""

EAGER_RANGES = {
    "mirror.upstream.blob_url.LATENCY_S_MAX": 0,
    "mirror.upstream.ramp.BLOCKED_SHARE_MAX": 1000,
    "mirror.upstream.ramp.GAIN_MIN": -1000,
    "mirror.upstream.ramp.LEFT_S_MIN": 0,
    "mirror.upstream.ramp.SAMPLE_BYTES": 64 * 1024,
    "mirror.upstream.ramp.SAMPLE_S": 0.001,
    "mirror.upstream.ranges.BLOB_BYTES_MIN": 8_000_001,
    "mirror.upstream.ranges.RANGE_BYTES_MIN": 512 * 1024,
    "mirror.upstream.ranges.RANGE_S": 0,
    "mirror.upstream.ranges.REFUSED_S": 1,
}
