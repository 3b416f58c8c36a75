"""Enforces NetworkPolicies with nftables, in place of a network plugin. It supports only ports and `matchLabels`.

    policies.py FOLDER ADDRESS
"""

import contextlib
import subprocess
import time
from collections.abc import Iterator
from typing import Any

from api import list_objects

Object = dict[str, Any]
# A rule's field for its peers, and the packet's fields for the pod and the peer.
DIRECTIONS = {"Ingress": ("from", "daddr", "saddr"), "Egress": ("to", "saddr", "daddr")}
TABLE = """
table inet policies
delete table inet policies
table inet policies {
    chain Ingress { ct state established,related return; }
    chain Egress { ct state established,related return; }
    chain between_pods { type filter hook forward priority 0; meta l4proto { tcp, udp } jump Egress; meta l4proto { tcp, udp } jump Ingress; }
    chain to_node { type filter hook input priority 0; meta l4proto { tcp, udp } jump Egress; }
}"""


def matches(selector: Object, labels: dict[str, str]) -> bool:
    return bool(selector.get("matchLabels", {}).items() <= labels.items())


def addresses(pods: list[Object], peer: Object, namespace: str, field: str) -> Iterator[str]:
    """Yields an nftables condition for each address of the selected pods."""
    name = "kubernetes.io/metadata.name"
    namespaces = peer.get("namespaceSelector", {"matchLabels": {name: namespace}})
    for pod in pods:
        if matches(namespaces, {name: pod["metadata"]["namespace"]}) and matches(peer.get("podSelector", {}), pod["metadata"].get("labels", {})):
            yield from (f"{'ip6' if ':' in one['ip'] else 'ip'} {field} {one['ip']}" for one in pod["status"].get("podIPs", []))


def rules(pods: list[Object], policy: Object, direction: str) -> Iterator[str]:
    namespace = policy["metadata"]["namespace"]
    peers_field, own_field, peer_field = DIRECTIONS[direction]
    for own in addresses(pods, policy["spec"], namespace, own_field):
        yield f"add rule inet policies {direction} {own} drop"
        for rule in policy["spec"].get(direction.lower(), []):
            peers = [one for peer in rule.get(peers_field, []) for one in addresses(pods, peer, namespace, peer_field)]
            same_family = [one for one in peers if (":" in one) == (":" in own)]
            for peer in same_family if peers_field in rule else [""]:
                for port in rule["ports"]:
                    yield f"insert rule inet policies {direction} {own} {peer} {port['protocol'].lower()} dport {port['port']} return"


def ruleset() -> str:
    pods = list_objects("/api/v1/pods")
    policies = list_objects("/apis/networking.k8s.io/v1/networkpolicies")
    lines = [line for policy in policies for direction in policy["spec"]["policyTypes"] for line in rules(pods, policy, direction)]
    return "\n".join([TABLE, *lines, ""])


applied = ""
while True:
    with contextlib.suppress(TimeoutError):
        if (wanted := ruleset()) != applied:
            subprocess.run(["nft", "-f", "-"], input=wanted, text=True, check=True)
            applied = wanted
    time.sleep(1)
