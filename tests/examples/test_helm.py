"""The Helm chart of `examples/helm`."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from highway.config.schema import HttpSection, ListenerSection
from highway.config.settings import Settings
from highway.config.sources import Source
from tests.harness.broker_process import ROOT

CHART = ROOT / "examples" / "helm"
TEXT = (CHART / "highway.yaml").read_text(encoding="utf-8")
JETSTREAM = "storage: {engine: jetstream, servers: ['nats://nats:4222']}\n"

needs_helm = pytest.mark.skipif(
    shutil.which("helm") is None, reason="helm is not installed (conda-forge: kubernetes-helm)"
)


def check_configuration(text: str, folder: Path) -> Settings:
    """Load the configuration of the broker in the container."""
    (folder / "http-token").write_text("0123456789abcdef")
    (folder / "http-token").chmod(0o640)
    (folder / "highway.yaml").write_text(text, encoding="utf-8")
    settings = Source(folder / "highway.yaml", environ={"HIGHWAY__HTTP__TOKEN__FILE": f"{folder}/http-token"}).load()
    assert (settings.file.http.bind, settings.file.http.port) == ("0.0.0.0", 8080)
    return settings


def test_the_default_values_are_a_valid_configuration(tmp_path: Path) -> None:
    values = yaml.safe_load((CHART / "values.yaml").read_text(encoding="utf-8"))
    check_configuration(yaml.safe_dump(values["config"]), tmp_path)
    assert yaml.safe_load(TEXT) == values["config"]


@needs_helm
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


@needs_helm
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


@needs_helm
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


@needs_helm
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


def render_text(text: str, folder: Path, *options: str) -> dict[tuple[str, str], Any]:
    """Return the chart's objects by kind and name, for a configuration as text. Raises CalledProcessError."""
    (folder / "plant.yaml").write_bytes(text.encode())
    command = ["helm", "template", "plant", CHART, "--set-file", f"config={folder}/plant.yaml", *options]
    done = subprocess.run(command, check=True, capture_output=True, encoding="utf-8")
    assert done.stderr == ""
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(done.stdout)}


def pod_of(objects: dict[tuple[str, str], Any]) -> Any:
    return objects["StatefulSet", "plant"]["spec"]["template"]


@needs_helm
@pytest.mark.parametrize(("start", "line_end"), [("", "\n"), ("\ufeff", "\r\n"), ("  # {{ .Values }}\n---\n", "\n")])
def test_a_configuration_as_text_reaches_the_broker_unchanged(start: str, line_end: str, tmp_path: Path) -> None:
    entry = "  - {topic: cellar/+, fields: {y: {unit: \u00b0C}, leak: {type: text, alarm: {equals: ON}}}}\n"
    text = (start + TEXT + entry).replace("\n", line_end)
    objects = render_text(text, tmp_path)
    assert objects["ConfigMap", "plant"]["data"] == {"highway.yaml": text}
    check_configuration(text, tmp_path)
    # Another checksum starts a new pod.
    assert pod_of(objects)["metadata"] != pod_of(render_text(text.replace("ON", "YES"), tmp_path))["metadata"]


@needs_helm
def test_the_services_have_the_ports_of_the_text_or_the_brokers_defaults(tmp_path: Path) -> None:
    listeners = {
        "plain": {"bind": "fd00::1"},
        "key": {"bind": "0.0.0.0", "port": 1884},
        "v4": {"bind": "0.0.0.0:1885"},
        "v6": {"bind": "[::]:1886"},
        "local": {"socket": "/tmp/mqtt.sock"},
    }
    text = yaml.safe_dump({"data_dir": "/var/lib/highway", "listeners": listeners, "http": {"bind": "0.0.0.0"}})
    ports = {port["name"]: port["port"] for port in render_text(text, tmp_path)["Service", "plant"]["spec"]["ports"]}
    assert ports == {"plain": ListenerSection().port, "key": 1884, "v4": 1885, "v6": 1886, "http": HttpSection().port}


@needs_helm
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("plant.yaml", "--set-file config=FILE"),
        ("topics: [{topic: a}]", "needs data_dir, listeners and http.bind"),
        (TEXT.replace("http: {bind: 0.0.0.0, ", "http: {"), "needs data_dir, listeners and http.bind"),
    ],
    ids=["a file name", "only topics", "HTTP on the loopback interface"],
)
def test_a_text_that_cant_run_in_a_pod_is_refused(text: str, words: str, tmp_path: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError) as refusal:
        render_text(text, tmp_path)
    assert words in refusal.value.stderr


@needs_helm
@pytest.mark.parametrize(("nodes", "path"), [(1, "/livez"), (3, "/readyz")])
def test_a_full_disk_takes_a_pod_out_of_the_services_only_if_there_are_others(nodes, path, tmp_path):
    (container,) = pod_of(render_text(TEXT + JETSTREAM, tmp_path, "--set", f"nodes={nodes}"))["spec"]["containers"]
    for probe in "startupProbe", "readinessProbe":
        assert container[probe]["httpGet"] == {"path": path, "port": 8080}


def test_the_guides_replacement_for_insecure_closes_the_broker(tmp_path: Path) -> None:
    guide = (ROOT / "docs" / "installing.md").read_text(encoding="utf-8")
    ((old, new),) = re.findall(r"replace `(.+?)` in `plant.yaml` with `(.+?)`", guide)
    (tmp_path / "passwd").touch(0o600)
    text = TEXT.replace(old, new).replace("/etc/highway-secrets", str(tmp_path))
    settings = check_configuration(text, tmp_path)
    assert not settings.auth.accepts_anonymous
