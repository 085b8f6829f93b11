"""Every rejection of `migrate check`, each on its own. `migrate start` must refuse for the same reasons."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from case import Run, case, expect, expect_equal, wait_until
from hosts import LOCAL
from installation import ROOT
from mqadmin import INVALID_USAGE, REJECTED, UNAVAILABLE, Invocation, Mqadmin
from raftmq import HOSTS, RaftMQ
from rocketmq import ADMIN, APPLICATION, CLUSTER, RocketMQ

from remoting import Code


def findings(report: dict, severity: str) -> list[dict]:
    return [finding for finding in report["findings"] if finding["severity"] == severity]


def expect_finding(report: dict, severity: str, code: str, subject: str) -> None:
    named = [finding for finding in findings(report, severity) if finding["code"] == code and subject in finding["subject"] + finding["problem"]]
    expect(named and all(finding["remedy"] for finding in named), f"no {severity} {code} with a remedy names '{subject}': {report['findings']}")


def expect_rejection(new: RaftMQ, code: str, subject: str = "", *flags: object) -> str:
    report = new.mqadmin.check(*flags, status=REJECTED)
    expect_equal("ready, and the errors", (report["ready"], {finding["code"] for finding in findings(report, "error")}), (False, {code}))
    expect_finding(report, "error", code, subject)
    topics = new.mqadmin("topic", "list").stdout
    status = new.migrate("start", "--within", "10s", *flags, status=None).status
    expect(status == REJECTED or (status == UNAVAILABLE and code in ("unreachable", "no-master")), f"start exited with {status} despite {code}")
    expect("MIGRATION" not in new.mqadmin("--json", "kv", "list").stdout, f"start stored a migration despite {code}")
    expect_equal(f"the topics after a start despite {code}", new.mqadmin("topic", "list").stdout, topics)
    return code


def expect_ready(new: RaftMQ, *flags: object) -> None:
    expect(new.mqadmin.check(*flags)["ready"], "check exited with 0, but is not ready")


@contextmanager
def broker_setting(old: RocketMQ, key: str, value: object) -> Iterator[None]:
    """Change a setting of the last master only."""
    client = old.clients()[-1]
    original = next(line for line in client.call(Code.BROKER_CONFIG)[1].splitlines() if line.startswith(f"{key}=".encode()))
    client.call(Code.UPDATE_BROKER_CONFIG, f"{key}={value}".encode())
    yield
    client.call(Code.UPDATE_BROKER_CONFIG, original)


@contextmanager
def temporary_cluster(run: Run, old: RocketMQ, *flags: str, **options) -> Iterator[RaftMQ]:
    with ExitStack() as stack:
        yield RaftMQ(replace(run, stack=stack), old, init=["init", *HOSTS, *flags], **options)


def reject_metadata(old: RocketMQ, new: RaftMQ) -> Iterator[str]:
    topics = [("invalid-topic", "wide", {"readQueueNums": 5000, "writeQueueNums": 5000})]
    if old.is_version_5:
        topics += [("lite-topic", "sessions", {"attributes": "+message.type=LITE"}),
                   ("compacted-topic", "prices", {"attributes": "+cleanup.policy=COMPACTION"})]
    for code, topic, fields in topics:
        old.create_topic(topic, {"broker-b": 1}, **fields)
        yield expect_rejection(new, code, topic)
        old.delete_topic(topic)

    master = old.client("broker-b")
    if old.is_version_5:
        queue = {"gen": 0, "queueId": 0, "bname": "broker-b", "logicOffset": 0, "startOffset": 0, "endOffset": -1}
        mapping = {"topic": "shards", "scope": "__global__", "totalQueues": 1, "bname": "broker-b", "epoch": 1, "hostedQueues": {0: [queue]}}
        master.call(Code.UPDATE_STATIC_TOPIC, mapping, topic="shards", defaultTopic="TBW102", readQueueNums=1, writeQueueNums=1, perm=6,
                    topicFilterType="SINGLE_TAG", order="false")
        yield expect_rejection(new, "static-topic", "shards")
        old.delete_topic("shards")

    # RocketMQ 4 does not validate the name, and has no retry policies.
    group = "patient" if old.is_version_5 else "with.dot"
    master.call(Code.UPDATE_GROUP, {"groupName": group, "groupRetryPolicy": {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1000, 2000] * 500}}})
    yield expect_rejection(new, "invalid-group", group)
    master.call(Code.DELETE_GROUP, groupName=group)

    # Name servers do not replicate their entries.
    names = old.name_clients()[-1]
    names.call(Code.PUT_KV, namespace="ORDER_TOPIC_CONFIG", key="orders", value="broker-a:2;broker-b:2")
    yield expect_rejection(new, "order-config", "orders")
    names.call(Code.DELETE_KV, namespace="ORDER_TOPIC_CONFIG", key="orders")


def reject_settings(old: RocketMQ, new: RaftMQ) -> Iterator[str]:
    settings = [("lmq", "enableLmq", "true"), ("message-size", "maxMessageSize", 64 << 20), ("delay-levels", "messageDelayLevel", "1s 7s")]
    if old.is_version_5:
        settings += [("unmeasurable", key, "true") for key in ("popConsumerKVServiceEnable", "timerRocksDBEnable", "transRocksDBEnable")]
        settings += [("default-pop", "defaultMessageRequestMode", "POP")]
    for code, key, value in settings:
        with broker_setting(old, key, value):
            yield expect_rejection(new, code)


def reject_class_filter(old: RocketMQ, new: RaftMQ) -> str:
    with old.client("broker-b") as consumer:
        consumer.heartbeat("filtered", "orders", classFilterMode=True)
        return expect_rejection(new, "class-filter", "filtered")


def reject_addresses(old: RocketMQ, new: RaftMQ) -> Iterator[str]:
    partial = ("--from", old.name_servers[0].address)
    expect_finding(new.mqadmin("--json", "migrate", "check", *partial, status=REJECTED).lines[-1], "error", "name-servers", old.name_servers[1].address)
    new.mqadmin("migrate", "start", *partial, status=REJECTED)
    yield "name-servers"
    for command in ("check", "start"):
        error = new.mqadmin("migrate", command, "--from", new.address, status=INVALID_USAGE).stderr
        expect("belongs to RaftMQ" in error, f"{command} does not recognize RaftMQ in --from: {error}")
    yield "not RocketMQ"


def reject_outages(old: RocketMQ, new: RaftMQ) -> Iterator[str]:
    for code, name, settings in (("no-master", "broker-c", {"brokerId": 1, "brokerRole": "SLAVE"}),
                                 # It advertises a host on which nothing listens at its port.
                                 ("unreachable", "broker-d", {"brokerIP1": HOSTS[0]})):
        def registrations(name: str = name) -> list[bool]:
            return [name in names.query(Code.CLUSTER_INFO)["brokerAddrTable"] for names in old.name_clients()]

        broker = old.launch_broker(name, **settings)
        wait_until(f"{name} to register", lambda: all(registrations()))
        yield expect_rejection(new, code, name)
        broker.kill()
        wait_until(f"{name} to disappear", lambda: not any(registrations()))
    expect_ready(new)
    old.name_servers[-1].kill()
    yield expect_rejection(new, "unreachable", old.name_servers[-1].address)


def expect_warnings(old: RocketMQ, new: RaftMQ) -> None:
    old.create_topic("plain", message_type=None)
    with old.client("broker-b") as consumer:
        consumer.heartbeat("caches", "orders", "BROADCASTING")
        report = new.mqadmin.check()
    expect_finding(report, "warning", "broadcasting", "caches")
    expect_finding(report, "warning", "untyped-topic", "plain")


@case("check-source", fast=True)
def check_source(run: Run) -> str:
    old = RocketMQ(run)
    old.create_topic("orders")
    new = RaftMQ(run, old)
    expect_warnings(old, new)
    codes = [reject_class_filter(old, new), *reject_metadata(old, new), *reject_settings(old, new), *reject_outages(old, new), *reject_addresses(old, new)]
    return f"{len(codes)} rejections: {', '.join(dict.fromkeys(codes))}"


@case("check-target", fast=True)
def check_target(run: Run) -> str:
    levels = "1s 7s 3m 2h 1d"
    old = RocketMQ(run, masters=["broker-b"], name_servers=1, settings={"messageDelayLevel": levels})
    old.create_topic("orders")
    name, prefix, delays = ["-c", "Target"], ["--group-prefix", "target"], ["--delay-levels", levels]
    clusters = [("cluster-name", CLUSTER, [*prefix, *delays, "--insecure"]),
                ("broker-name", "broker-b", [*name, *delays, "--insecure"]),
                ("delay-levels", "", [*name, *prefix, "--insecure"]),
                ("authentication", "", [*name, *prefix, *delays, "--allow-plaintext"])]
    for code, subject, flags in clusters:
        with temporary_cluster(run, old, *flags) as new:
            expect_rejection(new, code, subject)
    expect_ready(RaftMQ(run, old))
    return f"{len(clusters)} rejections: {', '.join(code for code, _, _ in clusters)}"


@case("check-feature-level", versions=("5.5.0",), fast=True)
def check_feature_level(run: Run) -> str:
    """A cluster that is restored from a backup of an earlier release has that release's feature level."""
    old = RocketMQ(run, masters=["broker-b"], name_servers=1)
    shutil.unpack_archive(ROOT / "tests/fixtures/backup-1.tar.gz", run.directory / "backup")
    new = RaftMQ(run, old, init=["init", HOSTS[0], "-c", "local", "--groups", "1", "--insecure"], backup=run.directory / "backup", restored=["broker"])
    expect_rejection(new, "feature-level")
    new.mqadmin("feature-level", "raise")
    expect_ready(new)
    return "1 rejection: feature-level"


@case("check-credentials", fast=True)
def check_credentials(run: Run) -> str:
    old = RocketMQ(run, acl=True, masters=["broker-a"], name_servers=1)
    old.create_topic("orders")
    for environment in ({}, {"MQADMIN_FROM_ACCESS_KEY": ADMIN[0], "MQADMIN_FROM_SECRET_KEY": "mistyped"}):
        mqadmin = Mqadmin(run, old)
        mqadmin.environment = environment
        refused = mqadmin("migrate", "check", "--from", old.address, status=REJECTED)
        expect("MQADMIN_FROM_ACCESS_KEY" in refused.stdout + refused.stderr, "check does not say how to pass RocketMQ's credentials")
    with temporary_cluster(run, old, "-c", "Target", "--group-prefix", "target") as new:
        expect_rejection(new, "tls")
    new = RaftMQ(run, old, users=False)
    expect_rejection(new, "missing-user", APPLICATION[0])
    new.copy_users()
    new.mqadmin("updateUser", "-u", APPLICATION[0], "-p", "another-secret")
    expect_rejection(new, "password", APPLICATION[0])
    new.mqadmin("updateUser", "-u", APPLICATION[0], "-p", APPLICATION[1])
    expect_ready(new)
    new.migrate("start")
    new.mqadmin("--json", "kv", "list")
    for path in [*run.directory.glob("mqadmin/*/std*"), *run.directory.glob("raftmq-*/*.log")]:
        expect(not any(password in path.read_text() for _, password in (ADMIN, APPLICATION)), f"{path} contains a password")
    return "5 rejections: no credentials, wrong credentials, tls, missing-user, password"


@case("check-tls", fast=True)
def check_tls(run: Run) -> str:
    # `init` only serves to create a certificate for RocketMQ's address.
    Invocation(run, ["init", *HOSTS, "--client-name", LOCAL, "--dir", "certificates"], {}).wait()
    pki = run.directory / "certificates" / "pki"
    options = ["server.mode=enforcing", "test.mode.enable=false", f"server.certPath={pki}/b1.pem", f"server.keyPath={pki}/b1.key"]
    old = RocketMQ(run, masters=["broker-a"], name_servers=1, broker_jvm=[f"-Dtls.{option}" for option in options])
    flags = ("--from-tls", "--from-tls-ca", pki / "ca.pem")
    with temporary_cluster(run, old, "-c", "Target", "--group-prefix", "target", "--insecure", broker_options=["--set", "tls.mode=off"]) as new:
        expect_rejection(new, "unreachable", "broker-a")
        expect_rejection(new, "unreachable", "broker-a", "--from-tls")
        expect_rejection(new, "tls", "", *flags)
    new = RaftMQ(run, old, init=Mqadmin(run, old).check("--hosts", ",".join(HOSTS), *flags)["init"][1:])
    expect_ready(new, *flags)
    return "3 rejections: plaintext, unknown CA, tls"
