"""Which host gets which secret, for drawn placements of workers and servers. No host is contacted."""

import hashlib
import json
import random
import re

import pytest
from cryptography import x509

import degan.settings
from degan.errors import UsageError
from degan.settings.security import CA, CERTIFICATE, KEY, NEWCOMER, PASSWORD, RUN_KEY, USER
from launch.hosts import agent, encryption, nodes
from launch.hosts.ssh import Host


class LocalHost(Host):
    """Runs the agent's functions in this process, and keeps the text of the requests."""

    received = ""

    def ask(self, do, **words):
        self.received += json.dumps(words)
        return getattr(agent, do)(**json.loads(json.dumps(words)))


def draw_hosts(draws):
    hosts = [LocalHost(f"h{k}.invalid", f"a{k}.invalid", has_address=True) for k in range(draws.randint(2, 4))]
    servers = draws.randint(1, len(hosts))
    for host in hosts[servers:]:
        host.publishes_on = draws.choice(hosts[:servers]).target
    workers = hosts + draws.choices(hosts, k=2)
    draws.shuffle(workers)
    return hosts, workers


def read(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


def server_names(files):
    extensions = x509.load_pem_x509_certificate(files[CERTIFICATE].encode()).extensions
    return [
        name.value for one in extensions if isinstance(one.value, x509.SubjectAlternativeName) for name in one.value
    ]


def check_logins(hosts, workers, files, newcomer):
    for worker, (host, own) in enumerate(zip(workers, files, strict=True)):
        is_server = not host.publishes_on and worker == workers.index(host)
        assert own.keys() == {CA, CERTIFICATE, KEY, PASSWORD, RUN_KEY, *([nodes.USERS] if is_server else [])}
        assert server_names(own) == ([host.address] if is_server else [])
        for name in (KEY, PASSWORD):
            assert [one for one in hosts if json.dumps(own[name].strip())[1:-1] in one.received] == [host]

        digest = hashlib.sha256(own[PASSWORD].strip().encode()).hexdigest()
        for server in (one for one in hosts if not one.publishes_on):
            (rule,) = (line for line in files[workers.index(server)][nodes.USERS].splitlines() if digest in line)
            is_own_node = server.target == (host.publishes_on or host.target)
            assert re.findall(r"W~(\S+)", rule) == ([f"degan:run:{worker}:*"] if is_own_node else [])
    if newcomer:
        assert newcomer.keys() == {CA, CERTIFICATE, KEY, PASSWORD, RUN_KEY, USER, nodes.USERS, nodes.CONF}
        assert server_names(newcomer) == ["newcomer.degan.invalid"]
        assert not any(own[PASSWORD].strip() in text for own in files for text in newcomer.values())
        assert not any(newcomer[PASSWORD].strip() in host.received for host in hosts)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_a_host_gets_only_the_secrets_of_its_workers_and_new_ones_at_each_start(seed, tmp_path):
    hosts, workers = draw_hosts(random.Random(seed))
    has_tls, has_room, has_own_key = seed % 3 > 0, seed % 2 > 0, seed % 4 > 1
    settings = {"name": "run", "peers": len(workers), "data": {"name": "digits"}, "classifier": {"name": "logistic"}}
    settings |= {"mode": {"name": "partial_exchange"}, "bus": {"max_workers": 9} if has_room else {}}
    if has_own_key:
        nodes.write_secrets(tmp_path / "own", {RUN_KEY: "ab" * 32})
        settings["security"] = {"folder": str(tmp_path / "own")}
    experiment = degan.settings.build(settings)

    secrets = []
    for start in ("first", "second"):
        folders = {host.target: tmp_path / start / host.target for host in hosts}
        for folder in folders.values():
            folder.mkdir(parents=True)
        names = {target: str(folder) for target, folder in folders.items()}
        newcomer = encryption.send_secrets(experiment, workers, {}, names, has_tls)

        homes = [folders[host.target] / nodes.SECRETS / f"w{worker}" for worker, host in enumerate(workers)]
        assert set(tmp_path.glob(f"{start}/*/*/*")) == set(homes)
        assert bool(newcomer) == (has_tls and has_room)
        if has_tls:
            check_logins(hosts, workers, list(map(read, homes)), newcomer)
        if has_room:
            url = "rediss://a0.invalid:1" if has_tls else f"redis://:{start}-login@a0.invalid:1"
            urls = [url] * len(workers)
            lines = encryption.invite(experiment, workers[0], names[workers[0].target], urls, newcomer, {}, [])
            homes.append(homes[0].with_name(NEWCOMER))
            assert read(homes[-1])[PASSWORD].strip() not in "".join(lines)
            assert ("--redis" in lines[-1]) == (url in read(homes[-1])["experiment.yaml"]) == has_tls

        private = [home / name for home in homes for name in (KEY, PASSWORD, RUN_KEY) if (home / name).exists()]
        assert not any(path.stat().st_mode & 0o077 for path in private)
        (run_key,) = {read(home)[RUN_KEY] for home in homes}
        assert (run_key == "ab" * 32) == has_own_key
        secrets += [path.read_text() for path in private if path.name != RUN_KEY]
        secrets += [] if has_own_key else [run_key]
    assert len(set(secrets)) == len(secrets)


def test_an_old_redis_is_refused_unless_the_user_gives_up_tls():
    hosts = [Host("new", "new"), Host("old", "old")]
    info = {one: {"has_cryptography": True, "redis_with_tls": path} for one, path in (("new", "r"), ("old", None))}
    with pytest.raises(UsageError, match="on old; .*--encryption key"):
        encryption.choose("auto", degan.settings.load("smoke"), hosts, info)
    assert encryption.choose("auto", degan.settings.load("smoke"), hosts[:1], info).has_tls
    assert not encryption.choose("key", degan.settings.load("smoke"), hosts, info).has_tls
