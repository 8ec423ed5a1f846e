"""The batch script of the guide under real Slurm, which `make endurance` unpacks into .tools/slurm.

Slurm and MUNGE run only in the machines' namespaces, with their files in the test's folder, and without cgroups.
"""

import json
import re
import secrets
import signal
import subprocess
from dataclasses import dataclass
from functools import partial

import pytest

from service.settings import ROOT
from tests.nodes.batch_site import SHARED, USER, Site
from tests.support.e2e.jobs import undisturbed
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.network import NAMES, needs_root, space_of, switched
from tests.support.service_fixture import TINY

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.cluster, pytest.mark.endurance, needs_root]
SLURM = ROOT / ".tools/slurm"
LOGIN = "login"
NODES = "a", "b"
VARIABLES = {"PATH": f"{SLURM}/bin:{SHARED}:/usr/bin:/bin", "SLURM_CONF": f"{SHARED}/slurm.conf"}
CONFIG = f"""
ClusterName=test
SlurmctldHost={LOGIN}
SlurmUser=root
PluginDir={SLURM}/plugins
AuthInfo=socket=/tmp/munge.socket,cred_expire=10
StateSaveLocation=/tmp/state
SlurmdSpoolDir=/tmp/spool
SlurmctldPidFile=/tmp/slurmctld.pid
SlurmdPidFile=/tmp/slurmd.pid
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SchedulerParameters=sched_interval=2,batch_sched_delay=1
SlurmdParameters=config_overrides
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
MessageTimeout=60
MinJobAge=3600
KillWait=90
NodeName={",".join(NODES)} CPUs=1
PartitionName=low Nodes=ALL Default=YES PriorityTier=1
PartitionName=high Nodes=ALL PriorityTier=2
"""
MUNGE = "munged --force --socket=/tmp/munge.socket --key-file=/tmp/munge.key --pid-file=/tmp/munge.pid"
MUNGE += " --log-file=/tmp/munge.log --seed-file=/tmp/munge.seed"
LENGTH = {"epochs": None, "steps": 400}
JOB = "submit", "job", "--set", f"steps={LENGTH['steps']}"
DROPOUT = """
import time
import mindspore as ms
import numpy as np
from mindspore import dataset, nn


class Pace(ms.train.Callback):
    def on_train_step_end(self, context):
        print("step", context.original_args().cur_step_num, flush=True)
        time.sleep(0.2)


ms.set_seed(1)
x = np.ones((320, 4), np.float32)
data = dataset.NumpySlicesDataset((x, x[:, :1]), ["x", "y"], shuffle=False).batch(8)
network = nn.SequentialCell([nn.Dense(4, 8), nn.Dropout(p=0.1), nn.Dense(8, 1)])
model = ms.Model(network, nn.MSELoss(), nn.SGD(network.trainable_params(), 0.01))
model.train(1000, data, callbacks=[Pace()], dataset_sink_mode=False)
"""


@dataclass
class SlurmSite(Site):
    """Two nodes, and a login node that also runs Slurm's controller."""

    def start_slurm(self) -> None:
        for imitation in ("srun", "scontrol"):
            (self.shared / imitation).unlink()
        (self.shared / "slurm.conf").write_text(CONFIG)
        (self.shared / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused, but v2 would contact systemd
        key = secrets.token_bytes(128)
        for name in (LOGIN, *NODES):
            accounts = f"root:x:0:0::/root:/bin/sh\nuser:x:{USER}:{USER}::{SHARED}:/bin/sh\n"
            (NAMES / space_of(name) / "passwd").write_text(accounts)
            (NAMES / space_of(name) / "group").write_text(f"root:x:0:\nuser:x:{USER}:\n")
            (self.disk(name) / "munge.key").write_bytes(key)
            daemon = "slurmctld -D" if name == LOGIN else f"slurmd -D -d {SLURM}/bin/slurmstepd"
            script = f"mount -t tmpfs none /run && mkdir /tmp/state /tmp/spool && {MUNGE} && exec {daemon}"
            with (self.folder / f"{name}.log").open("wb") as log:
                command = ["bash", self.write_task(name, user=0, **VARIABLES), "sh", "-c", script]
                self.running[name] = subprocess.Popen(command, stdout=log, stderr=log)
        eventually(lambda: (self.disk(LOGIN) / "slurmctld.pid").exists(), 60)
        eventually(lambda: self.log_in("sinfo", "-h", "-p", "low", "-o", "%D %t") == "2 idle", 120)

    def log_in(self, *words: str, home: str = "run") -> str:
        """Run a command on the login node, and return its output."""
        task = self.write_task(LOGIN, MUSTER_HOME=f"{SHARED}/{home}", **VARIABLES)
        done = subprocess.run(["bash", task, *words], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr + self.read_log(LOGIN)
        return done.stdout.strip()

    def submit(self, *command: str, options: tuple[str, ...] = ()) -> str:
        return self.log_in("sbatch", "--parsable", *options, "train.sh", f"{SHARED}/run", *command)

    def show(self, job: str) -> tuple[str, int, str]:
        """Return a Slurm job's state, its number of requeues and its exit code."""
        fields = dict(re.findall(r"(\w+)=(\S+)", self.log_in("scontrol", "show", "job", job)))
        return fields["JobState"], int(fields["Restarts"]), fields["ExitCode"]

    def wait_for_end(self, job: str) -> tuple[str, int, str]:
        eventually(lambda: not self.log_in("squeue", "-h", "-j", job), 600)
        return self.show(job)

    def read_output(self, job: str) -> str:
        path = self.shared / f"slurm-{job}.out"
        return path.read_text() if path.exists() else ""

    def wait_for_output(self, job: str, text: str) -> re.Match[str]:
        def find():
            is_queued = self.log_in("squeue", "-h", "-j", job)
            found = re.search(text, self.read_output(job), re.DOTALL)
            assert found or is_queued, self.read_output(job)
            return found

        return eventually(find, 600)

    def warn(self, home: str) -> None:
        """Send SIGUSR1 to the only launcher of a home directory."""
        found = [each for name in NODES for each in self.processes(name, f"api.cli launch --home {SHARED}/{home} ")]
        [launcher] = found
        launcher.send_signal(signal.SIGUSR1)

    def assert_undisturbed(self, home: str) -> None:
        [job] = json.loads(self.log_in("muster", "jobs", "--json", home=home))
        result = json.loads(self.log_in("muster", "status", job["id"], "--json", home=home))["result"]
        alone = undisturbed(TINY, **LENGTH)
        assert {name: result[name] for name in alone} == alone


@pytest.fixture
def site(tmp_path):
    assert (SLURM / "bin/slurmd").exists(), "run `make .tools/slurm/.installed`"
    machines = (LOGIN, *NODES)
    with switched(machines) as addresses:
        made = SlurmSite(tmp_path, addresses)
        made.install()
        try:
            made.start_slurm()
            yield made
        finally:
            eventually(lambda: made.signal_all(machines, signal.SIGKILL) or not any(map(made._pids, machines)))
            for daemon in made.running.values():
                daemon.wait()


def test_a_job_keeps_its_hash_through_a_preemption_and_a_time_limit(site):
    script = site.shared / "train.sh"
    script.write_text(script.read_text().replace("--time-limit 4h", "--time-limit 200s"))
    job = site.submit(*JOB)
    site.wait_for_output(job, r"RUNNING +[1-9]\d*/400 +ranks 2")
    site.log_in("sbatch", "--partition=high", "--nodes=2", "--exclusive", "--wrap", "true")
    site.wait_for_output(job, "PREEMPTION.*continuing job")
    stop = site.wait_for_output(job, r"the time limit is near.*?checkpoint of step (\d+)")
    (site.shared / "held").unlink()
    assert site.wait_for_end(job) == ("COMPLETED", 2, "0:0"), site.read_output(job)
    assert re.search(rf"2 ranks .* step {stop[1]}\b", site.read_output(job)[stop.end() :])
    site.assert_undisturbed("run")


def test_a_task_of_an_array_requeues_only_itself(site):
    array = site.submit(*JOB, options=("--array=1-2", "--nodes=1"))
    first = f"{array}_1"
    last = f"{array}_2"
    job = site.wait_for_output(first, r"submitted job (\w+).*RUNNING +[1-9]")[1]
    step = re.search(r"JobId=(\d+)", site.log_in("scontrol", "show", "job", first))[1]
    on_first_node = partial(site.log_in, "srun", f"--jobid={step}", "--overlap", "--nodes=1", "muster", home="run_1")
    on_first_node("save", job)
    eventually(lambda: json.loads(on_first_node("checkpoints", job, "--json")), 60)
    on_first_node("cancel", job)
    assert site.wait_for_end(first) == ("FAILED", 0, "1:0")
    site.wait_for_output(last, r"RUNNING +[1-9]")
    site.warn("run_2")
    site.wait_for_output(last, "continuing job")
    (site.shared / "held").unlink()
    assert site.wait_for_end(last) == ("COMPLETED", 1, "0:0"), site.read_output(last)
    assert site.show(first) == ("FAILED", 0, "1:0")
    site.assert_undisturbed("run_2")

    remedy = re.search(r"`(muster clone \w+ --resume)`", site.read_output(first))[1]
    site.log_in(*remedy.split(), home="run_1")
    site.log_in("muster", "delete", job, "--yes", home="run_1")
    site.log_in("scontrol", "requeue", first)
    assert site.wait_for_end(first) == ("COMPLETED", 1, "0:0"), site.read_output(first)
    site.assert_undisturbed("run_1")


def test_a_script_that_cannot_resume_is_not_requeued_forever(site):
    (site.shared / "script").mkdir()
    (site.shared / "script/train.py").write_text(DROPOUT)
    job = site.submit("run", "script/train.py", options=("--nodes=1",))
    for text in (r"\nstep 100\n", r"continuing job.*\nstep 5\n"):
        site.wait_for_output(job, text)
        site.warn("run")
    assert site.wait_for_end(job) == ("FAILED", 1, "3:0"), site.read_output(job)
    output = site.read_output(job)
    assert has_code(output, "launch_futile_rerun")
    logs = site.log_in("muster", "logs", re.search(r"submitted job (\w+)", output)[1], "--tail", "10000")
    assert re.findall(r"\bstep \d+$", logs, re.MULTILINE) == re.findall(r"^step \d+$", output, re.MULTILINE)
