"""Render the Helm chart with the real `helm`."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

CHART = Path(__file__).parents[3] / "deploy/helm/dfs"
needs_helm = pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not installed; run `make programs`")


def helm(*arguments, values, server=None):
    """Without an API server, `lookup` finds nothing."""
    command = ["helm", *arguments, CHART, "--namespace=storage", "--values=-"]
    environment = os.environ | {"KUBECONFIG": os.devnull}
    if server is not None:
        command += ["--dry-run=server", "--disable-openapi-validation", "--take-ownership"]
        environment |= {"KUBECONFIG": str(server.write_kubeconfig()), "KUBECACHEDIR": str(server.client.account)}
    return subprocess.run(
        command, input=json.dumps(values), env=environment, capture_output=True, text=True, check=False
    )


def render(values, server=None):
    """Return the objects by `KIND/NAME`."""
    result = helm("template", "dfs", values=values, server=server)
    assert result.returncode == 0, result.stderr
    documents = yaml.load_all(result.stdout, yaml.CSafeLoader)
    return {f"{it['kind']}/{it['metadata']['name']}": it for it in documents if it}


def pods_of(objects):
    """Return the pod templates by component."""
    specs = [it["spec"].get("jobTemplate", it)["spec"] for it in objects.values() if "spec" in it]
    pods = [spec["template"] for spec in specs if "template" in spec]
    return {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod for pod in pods}
