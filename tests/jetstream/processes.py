"""Cluster nodes in processes of their own."""

from __future__ import annotations

from tests.harness.http import request

ENTRY = {"topic": "plant/#", "log": "plant", "durability": "SAFE", "retention": "7d"}


def storage_of(server):
    return {"engine": "jetstream", "servers": [server.url], "monitors": [server.monitor], "replicas": 1}


def ask(node, path):
    return request(node.data / "admin.sock", f"/api/v1/{path}").json()
