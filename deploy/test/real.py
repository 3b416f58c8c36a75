"""Real daemons on loopback for the tests in this folder: a development cluster of three servers, and an agent of its own."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
MINTMARK = os.environ.get("MINTMARK", str(ROOT / "target/debug/mintmark"))
# Not a promise about speed: machines are busy.
PATIENCE = 120


def until(what, look):
    """What `look` finds, as soon as it finds something."""
    end = time.monotonic() + PATIENCE
    while time.monotonic() < end:
        if found := look():
            return found
        time.sleep(0.1)
    raise AssertionError(f"not within {PATIENCE} s: {what}")


def run(*command, **more):
    """What a command prints; it has to succeed."""
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True, **more)
    if done.returncode:
        raise AssertionError(f"{command} ended with {done.returncode}:\n{done.stdout}\n{done.stderr}")
    return done.stdout


def require_namespaces() -> None:
    """Fails with the remedy unless this process may create network and mount namespaces."""
    probe = subprocess.run(["unshare", "-n", "-m", "true"], capture_output=True, text=True, check=False)
    if probe.returncode:
        raise AssertionError(f"{probe.stderr.strip()}: run this test as root, in a virtual machine or a privileged container")


def port():
    """A free one."""
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return found.getsockname()[1]


def get(address):
    """The answer of an HTTP server, or nothing while there is none."""
    try:
        with urllib.request.urlopen(f"http://{address}", timeout=5) as answer:
            return answer.read().decode()
    except OSError:
        return None


class Site(contextlib.ExitStack):
    """A folder, and the processes that work in it: they end with it."""

    def __enter__(self):
        super().__enter__()
        self.folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(prefix="mm")))
        self.processes = {}
        return self

    def start(self, name, *command, **more):
        log = self.enter_context(open(self.folder / f"{name}.log", "w"))
        process = subprocess.Popen([str(part) for part in command], stdin=subprocess.DEVNULL, stdout=log, stderr=log, **more)
        self.callback(process.wait)
        self.callback(process.terminate)
        self.processes[name] = process
        return process

    def cluster(self, *flags):
        """Three servers and an agent, once the current user gets an identity."""
        self.directory = self.folder / "cluster"
        self.start("dev", MINTMARK, "dev", "--servers", 3, "--dir", self.directory, *flags)
        endpoints = self.directory / "endpoints.json"
        until("the cluster is up", endpoints.exists)
        self.endpoints = json.loads(endpoints.read_text())
        return self.endpoints

    def mintmark(self, *arguments):
        sockets = {"MINTMARK_SERVER_SOCKET": self.endpoints["servers"][0]["admin_socket"]}
        return run(MINTMARK, *arguments, env={**os.environ, "MINTMARK_DIR": str(self.directory), **sockets})

    def agent(self, name, configuration="", **more):
        """Another agent, with metrics, and a workload of its own; returns where its metrics are."""
        node = f"spiffe://{self.endpoints['trust_domain']}/node/{name}"
        token, address = self.folder / f"{name}.token", f"127.0.0.1:{port()}"
        self.mintmark("token", "generate", "--spiffe-id", node, "--write", token)
        workload = node.replace("/node/", "/work/")
        self.mintmark("entry", "create", "--parent-id", node, "--spiffe-id", workload, "--selector", f"unix:uid:{os.getuid()}")
        text = (self.directory / "config/agent.toml").read_text()
        text = re.sub(r'^join_token_file = .*', f'join_token_file = "{token}"', text, flags=re.M)
        text = re.sub(r'"[^"]*/(data/|keys/|public/|admin/)', rf'"{self.folder}/{name}/\1', text)
        config = self.folder / f"{name}.toml"
        config.write_text(f'probes_address = "{address}"\n{configuration}{text}')
        self.start(name, MINTMARK, "agent", "run", "--config", config, **more)
        until("the agent is ready", lambda: get(f"{address}/ready"))
        return address


def installed(program, package):
    """The path of a program that `.ci/full` installs."""
    found = shutil.which(program)
    if not found:
        raise AssertionError(f"{program} is missing: install {package}")
    return found
