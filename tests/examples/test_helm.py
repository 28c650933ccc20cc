"""The Helm chart of `examples/helm`."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from highway.config.sources import Source
from tests.harness.broker_process import ROOT

CHART = ROOT / "examples" / "helm"


def check_configuration(text: str, folder: Path) -> None:
    """Load the configuration of the broker in the container."""
    (folder / "http-token").write_text("0123456789abcdef")
    (folder / "http-token").chmod(0o640)
    (folder / "highway.yaml").write_text(text)
    settings = Source(folder / "highway.yaml", environ={"HIGHWAY__HTTP__TOKEN__FILE": f"{folder}/http-token"}).load()
    assert (settings.file.http.bind, settings.file.http.port) == ("0.0.0.0", 8080)


def test_the_default_values_are_a_valid_configuration(tmp_path: Path) -> None:
    values = yaml.safe_load((CHART / "values.yaml").read_text(encoding="utf-8"))
    check_configuration(yaml.safe_dump(values["config"]), tmp_path)


@pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not installed (conda-forge: kubernetes-helm)")
def test_the_chart_runs_one_broker_with_a_disk(tmp_path: Path) -> None:
    subprocess.run(["helm", "lint", "--strict", CHART], check=True)
    options = ["--set", "secretName=plant-secrets", "--set", "config.listeners.secure.port=8883"]
    rendered = subprocess.check_output(["helm", "template", "plant", CHART, *options], text=True)
    found: dict[str, Any] = {item["kind"]: item for item in yaml.safe_load_all(rendered)}
    check_configuration(found["ConfigMap"]["data"]["highway.yaml"], tmp_path)
    pod = found["StatefulSet"]["spec"]["template"]
    assert found["Service"]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
    (container,) = pod["spec"]["containers"]
    volumes = {volume["name"] for volume in pod["spec"]["volumes"]} | {"data"}
    assert {mount["name"] for mount in container["volumeMounts"]} == volumes


@pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not installed (conda-forge: kubernetes-helm)")
@pytest.mark.parametrize(
    ("kind", "ports"), [("ClusterIP", [1883, 8883, 8080]), ("LoadBalancer", [1883, 8883]), ("NodePort", [1883, 8883])]
)
def test_the_http_port_stays_inside_the_cluster(kind: str, ports: list[int]) -> None:
    options = ["--set", f"service.type={kind},config.listeners.secure.port=8883"]
    rendered = subprocess.check_output(["helm", "template", "plant", CHART, *options], text=True)
    specs = {
        item["metadata"]["name"]: item["spec"] for item in yaml.safe_load_all(rendered) if item["kind"] == "Service"
    }
    found = {name: (spec["type"], [port["port"] for port in spec["ports"]]) for name, spec in specs.items()}
    assert found == {"plant": (kind, ports), "plant-http": ("ClusterIP", [8080])}
    assert specs["plant"]["selector"] == specs["plant-http"]["selector"]


@pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not installed (conda-forge: kubernetes-helm)")
def test_the_chart_runs_several_nodes_only_on_nats_servers(tmp_path: Path) -> None:
    command = ["helm", "template", "plant", str(CHART), "--set", "nodes=3"]
    assert "needs config.storage.engine" in subprocess.run(command, check=False, capture_output=True, text=True).stderr
    storage = '{"engine": "jetstream", "servers": ["nats://nats:4222"], "monitors": ["http://nats-0.nats:8222"]}'
    rendered = subprocess.check_output([*command, "--set-json", f"config.storage={storage}"], text=True)
    found: dict[str, Any] = {item["kind"]: item for item in yaml.safe_load_all(rendered)}
    check_configuration(found["ConfigMap"]["data"]["highway.yaml"], tmp_path)
    assert found["StatefulSet"]["spec"]["replicas"] == 3
    service = next(item["spec"] for item in yaml.safe_load_all(rendered) if item["kind"] == "Service")
    assert service["sessionAffinity"] == "ClientIP"
    assert service["sessionAffinityConfig"] == {"clientIP": {"timeoutSeconds": 24 * 3600}}
    assert found["PodDisruptionBudget"]["spec"]["selector"] == found["StatefulSet"]["spec"]["selector"]


@pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not installed (conda-forge: kubernetes-helm)")
def test_the_chart_stops_all_nodes_and_allows_a_trim_only_if_it_is_asked_to() -> None:
    def spec(*options: str) -> Any:
        rendered = subprocess.check_output(["helm", "template", "plant", CHART, *options], text=True)
        return next(item["spec"] for item in yaml.safe_load_all(rendered) if item["kind"] == "StatefulSet")

    assert "args" not in spec()["template"]["spec"]["containers"][0]
    assert spec("--set", "nodes=null")["replicas"] == 1
    changed = spec("--set", "nodes=0,allowTrim=true")
    assert changed["replicas"] == 0
    *command, flag = changed["template"]["spec"]["containers"][0]["args"]
    assert flag == "--allow-trim"
    assert f"CMD {json.dumps(command)}" in (ROOT / "examples" / "docker" / "Dockerfile").read_text(encoding="utf-8")
