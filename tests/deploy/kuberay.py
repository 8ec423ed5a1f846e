"""A model of how the KubeRay 1.7 operator turns a RayCluster into Pods, for the features that the chart uses."""

from copy import deepcopy

from tests.deploy.kubernetes import NAMESPACE, RELEASE

HEAD_GROUP = "headgroup"
HEAD_SERVICE = f"{RELEASE}-head-svc"


def list_groups(cluster) -> dict[str, dict]:
    """Return the group specs by name, with the head as a group of one pod."""
    head = cluster["spec"]["headGroupSpec"] | {"replicas": 1}
    return {HEAD_GROUP: head} | {group["groupName"]: group for group in cluster["spec"]["workerGroupSpecs"]}


def build_pod(template, name: str):
    """Return a Pod with a copy of a template."""
    pod = deepcopy(template) | {"apiVersion": "v1", "kind": "Pod"}
    pod["metadata"]["name"] = name
    return pod


def build_ray_pod(cluster, group: str, name: str):
    """Return a group's Pod, with the labels, variables and containers that the operator adds."""
    assert cluster["metadata"]["annotations"]["ray.io/overwrite-container-cmd"] == "true", "KubeRay runs `ray start`"
    spec = list_groups(cluster)[group]
    is_head = group == HEAD_GROUP
    pod = build_pod(spec["template"], name)
    pod["metadata"]["labels"] |= spec.get("labels", {}) | {
        "ray.io/cluster": RELEASE,
        "ray.io/group": group,
        "ray.io/node-type": "head" if is_head else "worker",
    }
    main = pod["spec"]["containers"][0]
    assert {"readinessProbe", "livenessProbe"} <= set(main), "KubeRay adds probes of the dashboard agent"
    address = f"{'127.0.0.1' if is_head else HEAD_SERVICE}:6379"
    if not is_head:
        inherited = {field: deepcopy(main[field]) for field in ("image", "env", "volumeMounts", "securityContext")}
        wait = f"until ray health-check --address {address}; do sleep 5; done"
        pod["spec"]["initContainers"].append(inherited | {"name": "wait-gcs-ready", "command": ["bash", "-c", wait]})
    variables = {
        "RAY_ADDRESS": address,
        "RAY_CLOUD_INSTANCE_ID": name,
        "RAY_NODE_TYPE_NAME": group,
        "KUBERAY_GEN_RAY_START_CMD": "ray start --block",
    }
    if cluster["spec"].get("enableInTreeAutoscaling"):
        pod["spec"]["restartPolicy"] = "Never"
        if is_head:
            variables["RAY_enable_autoscaler_v2"] = "true"
            pod["spec"]["containers"].append(_build_autoscaler(cluster["spec"]["autoscalerOptions"], main, name))
    main["env"] += [{"name": variable, "value": value} for variable, value in variables.items()]
    return pod


def _build_autoscaler(options, head, pod: str):
    assert options["version"] == "v2"
    return {
        "name": "autoscaler",
        "image": head["image"],
        "command": ["ray", "kuberay-autoscaler", "--cluster-name", RELEASE, "--cluster-namespace", NAMESPACE],
        "env": [{"name": "RAY_HEAD_POD_NAME", "value": pod}, *options["env"]],
        "volumeMounts": options["volumeMounts"],
        "securityContext": options["securityContext"],
    }
