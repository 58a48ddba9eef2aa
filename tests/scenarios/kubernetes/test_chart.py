"""The Helm chart, linted and rendered without a Kubernetes."""

import functools
import tomllib

import pytest
import yaml

from harness.basics import PROGRAMS, ROOT, run

from .images import dfs_settings
from .release import CHART

pytestmark = pytest.mark.needs("helm")

DRIVER = "existing.adminSecret=my-admin,existing.nodeSecret=my-node"
CLUSTER = "cluster.enabled=true"
EVERYTHING = (
    f"{CLUSTER},metrics.podMonitor=true,metrics.labels.team=a,snapshots.enabled=true,"
    "cluster.gateway.tlsSecret=tls,cluster.gateway.count=2,toolbox.enabled=true,image.pullSecrets={registry}"
)
NO_KUBERNETES = ["--kubeconfig=/dev/null", "--kube-version=1.34.0"]


@functools.cache
def render(values, *options):
    text = run("helm", "template", "dfs", CHART, *NO_KUBERNETES, "--set", values, *options).stdout
    return [manifest for manifest in yaml.safe_load_all(text) if manifest]


def of_kind(manifests, *kinds):
    """By component."""
    found = [manifest for manifest in manifests if manifest["kind"] in kinds]
    return {manifest["metadata"]["labels"]["app.kubernetes.io/component"]: manifest for manifest in found}


def pods(values, *options):
    owners = of_kind(render(values, *options), "Deployment", "DaemonSet", "StatefulSet", "Job")
    return {name: owner["spec"]["template"]["spec"] for name, owner in owners.items()}


def secrets(values):
    volumes = [(name, volume) for name, pod in pods(values).items() for volume in pod["volumes"]]
    return {(name, volume["secret"]["secretName"]) for name, volume in volumes if "secret" in volume}


@pytest.mark.parametrize("values", [DRIVER, CLUSTER, EVERYTHING], ids=["driver", "cluster", "everything"])
def test_it_lints(values):
    run("helm", "lint", "--strict", CHART, *NO_KUBERNETES, "--set", values)


def test_it_has_the_version_of_the_programs():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]
    assert chart["version"] == chart["appVersion"] == workspace["package"]["version"]


def test_each_pod_has_only_its_own_secret():
    assert pods(DRIVER).keys() == {"controller", "node", "mounter"}
    assert secrets(DRIVER) == {("controller", "my-admin"), ("node", "my-node")}

    own = {(name, f"dfs-{name}") for name in ("node", "chunkd", "gateway")}
    assert secrets(CLUSTER) == own | {
        ("master", "dfs-keys"),
        ("gateway", "dfs-gateway-tls"),
        ("controller", "dfs-admin"),
        ("roll", "dfs-admin"),
    }


def test_only_the_plugin_and_the_mounter_have_privileges():
    for name, pod in pods(EVERYTHING).items():
        assert pod.get("hostPID", False) == (name == "mounter")
        assert pod.get("automountServiceAccountToken", True) == (name in ("controller", "node", "set-up", "roll"))
        if name not in ("node", "mounter"):
            assert name == "toolbox" or pod["securityContext"]["runAsNonRoot"]
            assert not any("hostPath" in volume for volume in pod["volumes"])

        for container in pod["containers"]:
            context = container["securityContext"]
            assert context["readOnlyRootFilesystem"]
            if container["name"] not in ("plugin", "mounter"):
                assert (
                    context["capabilities"] == {"drop": ["ALL"]} and not context["allowPrivilegeEscalation"]
                )


def test_only_the_set_up_job_reads_secrets_and_only_by_name():
    for kind in ("Role", "ClusterRole"):
        for name, role in of_kind(render(EVERYTHING), kind).items():
            assert "*" not in str(role["rules"])
            for rule in role["rules"]:
                if "secrets" in rule["resources"]:
                    assert (kind, name) == ("Role", "set-up")
                    assert rule["verbs"] == ["create"] or rule["resourceNames"]


def test_the_plugin_may_only_read_volumes():
    assert pods(DRIVER)["node"]["serviceAccountName"] == "dfs-node"
    [role] = [role for name, role in of_kind(render(DRIVER), "ClusterRole").items() if name.endswith("node")]
    assert role["rules"] == [{"apiGroups": [""], "resources": ["persistentvolumes"], "verbs": ["get"]}]


@pytest.mark.parametrize(
    ("values", "secret"),
    [
        (CLUSTER, "dfs-gateway-tls"),
        (f"{CLUSTER},cluster.gateway.tlsSecret=tls", "tls"),
        (f"{CLUSTER},cluster.gateway.plainHttp=true", None),
    ],
)
def test_a_gateway_has_a_certificate_unless_plain_http_is_chosen(values, secret):
    [container] = pods(values)["gateway"]["containers"]
    names = {variable["name"] for variable in container["env"]}
    assert ("DFS_GATEWAY__PLAIN_HTTP" in names) == (secret is None)
    assert ("DFS_GATEWAY__TLS_KEY" in names) == (("gateway", secret) in secrets(values)) == (secret is not None)

    [job] = pods(values)["set-up"]["containers"]
    assert ("--gateway-host=dfs-gateway.default.svc" in job["args"]) == (secret == "dfs-gateway-tls")


def test_nothing_ends_a_mounter_before_its_successor_is_ready():
    strategy = of_kind(render(DRIVER), "DaemonSet")["mounter"]["spec"]["updateStrategy"]
    assert strategy["rollingUpdate"] == {"maxSurge": 1, "maxUnavailable": 0}

    [container] = pods(DRIVER)["mounter"]["containers"]
    assert [key for key in container if key.endswith("Probe")] == ["readinessProbe"]


@pytest.mark.parametrize("name", ["master", "chunkd"])
def test_servers_stop_one_at_a_time_and_keep_their_data(name):
    spec = of_kind(render(CLUSTER), "StatefulSet")[name]["spec"]
    assert spec["updateStrategy"] == {"type": "OnDelete"}
    assert set(spec["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}
    assert not of_kind(render(CLUSTER), "Secret", "PersistentVolumeClaim", "Namespace")

    budget = of_kind(render(CLUSTER), "PodDisruptionBudget")[name]["spec"]
    assert budget == {"maxUnavailable": 1, "selector": spec["selector"]}
    [rule] = pods(CLUSTER)[name]["affinity"]["podAntiAffinity"][
        "requiredDuringSchedulingIgnoredDuringExecution"
    ]
    assert rule["labelSelector"] == spec["selector"]


def test_more_daemons_restart_no_pod():
    assert pods(f"{CLUSTER},cluster.chunkds.count=9") == pods(CLUSTER)


def test_snapshots_follow_their_resources():
    for options in [(), ("--api-versions=snapshot.storage.k8s.io/v1",)]:
        names = [container["name"] for container in pods(DRIVER, *options)["controller"]["containers"]]
        has_class = bool(of_kind(render(DRIVER, *options), "VolumeSnapshotClass"))
        assert ("snapshotter" in names) == has_class == bool(options)


def test_parameters_become_text():
    manifests = render(DRIVER, '--set-json=storageClass.parameters={"replicas": 2, "trash": false}')
    assert of_kind(manifests, "StorageClass")["driver"]["parameters"] == {"replicas": "2", "trash": "false"}


def test_a_master_accepts_its_settings(tmp_path):
    settings = '{"audit.keep_s": 2592000, "root_squash": ["10.1.0.0/16"], "state_engine": "fjall"}'
    [master] = pods(CLUSTER, f"--set-json=cluster.masters.settings={settings}")["master"]["containers"]
    env = dict(pair.replace("/etc/dfs/keys", str(tmp_path)).split("=") for pair in dfs_settings()["Env"])
    env |= {one["name"]: one.get("value", "").replace("$(NUMBER)", "2") for one in master["env"]}
    assert env["DFS_MASTER__AUDIT__KEEP_S"] == "2592000"

    for name, text in {"cluster.key": "a" * 64, "wrapping.key": "b" * 64, "master.toml": ""}.items():
        (tmp_path / name).write_text(text)
    env["DFS_MASTER__DATA"] = str(tmp_path / "data")
    run(PROGRAMS / "dfs-master", "--check-config", "--config", tmp_path / "master.toml", env=env)


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ("existing.adminSecret=a", "existing.nodeSecret"),
        ("existing.adminSecret=a,existing.nodeSecret=a", "must not be the admin's"),
        (f"{CLUSTER},{DRIVER}", "not both"),
        (f"{CLUSTER},cluster.masters.count=2", "1, 3, 5, 7"),
        (f"{CLUSTER},cluster.chunkds.count=2", "must not exceed"),
        (f"{CLUSTER},cluster.masters.settings.bootstrap=true", "the chart decides"),
        (f"{CLUSTER},cluster.gateway.serviceType=NodePort", "tlsSecret"),
        (f"{CLUSTER},cluster.gateway.tlsSecret=tls,cluster.gateway.plainHttp=true", "not both"),
        (f"{CLUSTER},storageClass.default=true", "cannot store itself"),
        (f"{CLUSTER},driver.directory=/a/b", "directly below"),
        (f"{DRIVER},storageClass.parameters.replica=2", "replica"),
        (f"{DRIVER},storageClass.parameters.trash=7", "trash"),
        (f"{DRIVER},mounter.terminationGracePeriodSeconds=30", "90"),
        (f"{DRIVER},clutser.enabled=true", "clutser"),
    ],
)
def test_it_refuses_bad_values(values, cause):
    done = run("helm", "template", "dfs", CHART, *NO_KUBERNETES, "--set", values, check=False)
    assert done.returncode == 1 and cause in done.stderr, done.stderr
