"""Four hosts on one network, in private namespaces. They share the users' homes and nothing else."""

import json
import os
import re
import subprocess
import sys
from contextlib import contextmanager

import machine
import psutil
from machine import COVER, ISOLATE, ROOT, run

HOSTS = ("lab1", "lab2", "lab3", "lab4")
USER = "user1"
BOOT = f"""
hostname $0
for it in /tmp /dev/shm; do {COVER} -t tmpfs -o mode=1777 own $it; done
{COVER} -t tmpfs -o mode=755 own /run
head -c 8 /dev/zero >/run/clock && mount --bind /run/clock /mnt/clock
ip link set lo up
echo up
exec sleep infinity
"""


class Lab:
    def __init__(self, init, hosts):
        self.init, self.hosts = init, hosts

    def as_root(self, host):
        """A command prefix that enters a host."""
        return ["nsenter", f"-t{self.init}", "-m", "-p", "nsenter", f"-t{self.hosts[host]}", "-m", "-n", "-u"]

    def network(self, host):
        """The path of a host's network namespace."""
        return f"/proc/{self.init}/root/proc/{self.hosts[host]}/ns/net"

    def spawn(self, host, line, user=USER):
        """Start a line in a user's shell. Its stdout has its stderr too."""
        home = machine.home(user)
        switch = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"]
        env = ["env", "-i", f"-C{home}", f"HOME={home}", f"USER={user}", f"PATH={ROOT}/bin:/usr/bin:/usr/sbin:/bin"]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen([*self.as_root(host), *switch, *env, "bash", "-c", line], **pipes)

    def run(self, host, line, succeeds=True, user=USER):
        with self.spawn(host, line, user) as child:
            output = child.stdout.read().decode()
        assert succeeds is None or (child.returncode == 0) == succeeds, f"{line}: {output}"
        return output


def read_until(process, pattern):
    """What a process prints, up to the first match."""
    output = b""
    while not re.search(pattern, output.decode(errors="replace")):
        more = process.stdout.read1()
        assert more, f"it ended without {pattern}: {output.decode()}"
        output += more
    return output.decode()


@contextmanager
def start():
    command = [*ISOLATE.split(), "sh", "-c", 'exec 3<&0; "$@" <&3 & wait $!', "init", sys.executable, __file__]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        hosts = json.loads(holder.stdout.readline())
        yield Lab(psutil.Process(holder.pid).children()[0].pid, hosts)


def main():
    machine.prepare({"bin/mete": os.environ["METE_BINARY"]})
    machine.home("root").mkdir()
    run("ip", "link", "add", "switch", "up", "type", "bridge")
    hosts = {}
    for number, name in enumerate(HOSTS, 1):
        boot = ["unshare", "--net", "--mount", "--uts", "sh", "-ec", BOOT, name]
        host = subprocess.Popen(boot, stdout=subprocess.PIPE)
        assert host.stdout.readline()
        hosts[name] = host.pid
        run("ip", "link", "add", name, "up", "master", "switch", "type", "veth", "peer", "eth0", "netns", host.pid)
        plug_in = f"ip addr add 10.0.0.{number}/24 dev eth0; ip link set eth0 up"
        run("nsenter", f"-t{host.pid}", "-n", "sh", "-ec", plug_in)
    print(json.dumps(hosts), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
