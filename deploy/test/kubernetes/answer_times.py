"""Prints how long kubelets waited for the certificates of the pods in pod-times.yaml, by the API server's audit log.

    answer_times.py AUDIT-LOG PODS

The time begins when a request reaches the API server, and ends when the API server has stored the answer.
"""

import datetime
import json
import math
import sys


def parse(time):
    return datetime.datetime.strptime(time, "%Y-%m-%dT%H:%M:%S.%fZ")


def report(what, spans):
    times = sorted(span.total_seconds() * 1000 for span in spans)
    p50, p99 = (times[math.ceil(len(times) * part / 100) - 1] for part in (50, 99))
    print(f"{len(times)} {what}: p50 {p50:.0f} ms, p99 {p99:.0f} ms, max {times[-1]:.0f} ms")


# When each call began and ended, by the UID of the request.
asked, answered, namespaces = {}, {}, {}
with open(sys.argv[1]) as log:
    for call in map(json.loads, log):
        request = call.get("responseObject", {})
        if not request.get("spec", {}).get("podName", "").startswith("pod-times-"):
            continue
        uid = request["metadata"]["uid"]
        namespaces[uid] = request["metadata"]["namespace"]
        times = parse(call["requestReceivedTimestamp"]), parse(call["stageTimestamp"])
        if call["verb"] == "create":
            asked[uid] = times
        elif request.get("status", {}).get("certificateChain"):
            answered.setdefault(uid, times)
if len(answered) < int(sys.argv[2]):
    sys.exit(f"only {len(answered)} of {len(asked)} requests got a certificate")

took = {uid: answered[uid][1] - asked[uid][0] for uid in answered}
report("answers", took.values())
report("with an entry that was there before", [took[uid] for uid in took if namespaces[uid] == "default"])
report("with an entry from a ClusterSPIFFEID", [took[uid] for uid in took if namespaces[uid] != "default"])
report("without the API server's two writes", [answered[uid][0] - asked[uid][1] for uid in answered])
