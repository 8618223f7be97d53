"""The series of a small cluster on a day on which nothing is wrong, one sample a minute, for `promtool test rules`."""

from collections import Counter, defaultdict

MINUTES = 24 * 60
RUNS = {
    "a": [range(600), range(602, MINUTES)],  # the agents are upgraded one after another
    "b": [range(603), range(603, MINUTES)],
    "c": [range(605), range(610, MINUTES)],
    "scaled-down": [range(100, 305)],  # five minutes after a pull
    "short-lived": [range(295, 308)],
    "new": [range(590, 611), range(612, MINUTES)],
}
PULLS = {120: 1, 300: 1, 400: 25, 595: 1, 700: 1}
"""When all nodes pull an image, and for how many minutes. Nobody pulls in the second half of the day."""
TARGET_MINUTES = 5
"""A node is a scrape target for this long before its agent starts, and after it has stopped."""
CLIENT = 'face="client",source="peer",registry="r"'
ADDED = ("skvaller_store_events_total", 'event="ContentAdded"')


def input_series():
    series = defaultdict(dict)
    for node, runs in RUNS.items():
        target = f'job="skvaller",instance="{node}"'
        for minute in range(runs[0].start - TARGET_MINUTES, runs[-1].stop + TARGET_MINUTES):
            series[f"up{{{target}}}"][minute] = int(any(minute in run for run in runs))
        for version, run in enumerate(runs):
            for minute, samples in _scrapes(run, version):
                for (name, labels), value in samples.items():
                    series[f'{name}{{{target},pod="{node}-{version}",{labels}}}'][minute] = value
    # Another program with the same instance label keeps restarting.
    series['process_start_time_seconds{job="other",instance="a"}'] = {minute: 60 * minute for minute in range(MINUTES)}
    return [{"series": name, "values": _text(values)} for name, values in series.items()]


def _scrapes(run, version):
    counters = Counter({ADDED: 0})
    for minute in run:
        counters[ADDED] += 500 * (minute == run.start + 1)  # the agent lists what its node holds
        for start, minutes in PULLS.items():
            if minute == start:
                counters["skvaller_requests_total", f'{CLIENT},status="2xx"'] += 5
            if start <= minute < start + minutes:
                counters["skvaller_content_bytes_total", CLIENT] += 10**9
            counters[ADDED] += minute == start + minutes
        agents = sum(minute - 1 in each for runs in RUNS.values() for each in runs)
        state = "down" if 700 <= minute <= 710 else "up"  # a single request has failed
        gauges = {
            ("skvaller_build_info", f'version="{version}"'): 1,
            ("process_start_time_seconds", ""): 60 * run.start,
            ("skvaller_gossip_members_normal", ""): 0 if minute == run.start else agents - 1,
            ("skvaller_store_answers", ""): int(minute > run.start),
            ("skvaller_mirroring", ""): 1,
            ("skvaller_keeps_layers", ""): 0,  # with a disk at 84 %, an agent may not pin layers
            ("skvaller_registry_state_start_time_seconds", f'registry="r",state="{state}"'): 60 * run.start,
        }
        yield minute, {**counters, **gauges}


def _text(values):
    return " ".join(str(values.get(minute, "stale" if minute - 1 in values else "_")) for minute in range(MINUTES))
