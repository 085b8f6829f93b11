//! Operating a secure cluster: securing it, certificates, the audit log, secrets and name server outages.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use mq_remoting::request::{DELETE_TOPIC_IN_BROKER, PULL_MESSAGE};
use mq_tests::{Cluster, CommandExt, Load, bin_dir, block_on, command, read, wait_until, write};
use mq_timing::speed_bound;

use super::requests::{pull, receive, remoting, send_normal, send_v2};
use super::wire::{Connection, Request, SECRET_PREFIX, Transport, User, Verdict, certificate};
use super::{apply, create, leader_and_follower, new_user};

#[test]
fn certificates_audit_log_secrets_and_name_server_outage() {
    let cluster = Cluster::builder().secure().start();
    create(&cluster, &["orders", "events", "old"], &["live", "readers", "receivers"]);
    let app =
        new_user("app", "Pub|Sub Topic:events, Sub Group:readers, Sub Group:receivers, Delete Topic:old");
    block_on(apply(
        &cluster,
        [app, new_user("monitor", "Get Cluster:local"), new_user("guest", "")].concat(),
    ));

    let load = Load::start(&cluster, "orders", "live", 0, 50);
    renew_certificates(&cluster);
    let mut outputs = std::thread::scope(|scope| {
        // Draining the load is mostly waiting.
        scope.spawn(|| load.finish());
        audit_log(&cluster);
        [metrics(&cluster), tool_outputs(&cluster)].concat()
    });
    name_server_outage(&cluster);

    for node in ["n1", "b1"] {
        if node == "b1" {
            cluster.stop(node);
        }
        let server = bin_dir().join(if node == "b1" { "mqbroker" } else { "mqnamesrv" });
        let dump = command(server, "dump --data").arg(cluster.path(node, "data")).run();
        assert!(node == "b1" || dump.contains("monitor"), "the dump does not show the users");
        outputs.push((format!("the dump of {node}"), dump));
    }
    outputs.extend(cluster.logs().into_iter().map(|(path, log)| (path.display().to_string(), log)));
    assert_no_secret(&cluster, &outputs);
    assert_private_files(&cluster);
}

#[test]
#[ignore = "three rolling restarts; see `.ci/job long:list`"]
fn a_running_cluster_is_secured_without_losing_a_message() {
    let cluster = Cluster::start();
    create(&cluster, &["plain", "signed"], &["plain", "signed"]);
    let plain = Load::start(&cluster, "plain", "plain", 0, 50);
    cluster.script("secure").run();
    // From here on the cluster's clients have TLS and credentials.
    let signed = Load::start(&cluster, "signed", "signed", 0, 50);
    let plain = plain.finish();
    let unsigned = |transport| {
        block_on(async {
            Connection::new(&transport, &cluster.address("b1", "client"))
                .call(None, &send_normal("plain"))
                .await
        })
    };
    assert_eq!(unsigned(Transport::PLAINTEXT).verdict, Verdict::Succeeded);
    cluster.script("secure --enforce").run();
    assert_eq!(unsigned(Transport::PLAINTEXT).verdict, Verdict::Closed);
    assert_eq!(unsigned(Transport::tls(&cluster)).verdict, Verdict::Unauthenticated);
    for report in [plain, signed.finish()] {
        println!("{} messages; the longest send took {:?}", report.sent, report.longest_send);
        assert!(
            report.longest_send < speed_bound(Duration::from_secs(5)),
            "a send took {:?}",
            report.longest_send
        );
    }
    cluster.verify_replicas();
}

/// Returns whether every port of the node presents this certificate to new connections.
fn presents(cluster: &Cluster, node: &str, expected: &[u8]) -> bool {
    let (client, peer) =
        (Transport::tls(cluster), Transport::as_node(cluster, Some(&cluster.security_file("b3"))));
    let ports =
        [(&client, "api"), (&peer, "api"), (&peer, "raft"), (&client, "metrics"), (&client, "client")];
    ports.iter().filter(|(_, listener)| node.starts_with('b') || *listener != "client").all(
        |(transport, listener)| {
            let presented = block_on(transport.server_certificate(&cluster.address(node, listener)));
            *presented.unwrap_or_else(|error| panic!("{listener} port of {node}: {error}")) == *expected
        },
    )
}

fn renew_certificates(cluster: &Cluster) {
    let file = |node: &str| cluster.security_file(&format!("{node}.pem"));
    let old: Vec<_> = cluster
        .nodes()
        .into_iter()
        .map(|node| (certificate(&file(&node)), cluster.pid(&node), node))
        .collect();
    cluster.script("renew-certificates").run();
    for (old, pid, node) in &old {
        let new = certificate(&file(node));
        assert_ne!(*old, new);
        wait_until(&format!("{node} presents its new certificate"), || presents(cluster, node, &new));
        assert_eq!(cluster.pid(node), *pid, "{node} was restarted");
    }

    // One gets garbage, the other a valid certificate that does not match its key.
    let broken = [("b1", "garbage".to_owned()), ("n1", read(file("n2")))].map(|(node, replacement)| {
        let saved = (node, read(file(node)), certificate(&file(node)), read(cluster.path(node, "log")).len());
        write(file(node), &replacement);
        saved
    });
    for (node, text, current, log_length) in broken {
        let is_complaint =
            |line: &str| line.contains("certificate") && (line.contains("WARN") || line.contains("ERROR"));
        wait_until(&format!("{node} logs the broken file"), || {
            read(cluster.path(node, "log"))[log_length..].lines().any(is_complaint)
        });
        assert!(presents(cluster, node, &current), "{node} no longer presents its certificate");
        write(file(node), &text);
    }
}

fn call(cluster: &Cluster, node: &str, user: Option<&User>, requests: &[Request]) -> Vec<Verdict> {
    block_on(async {
        let mut connection = Connection::new(&Transport::tls(cluster), &cluster.address(node, "api"));
        let mut verdicts = Vec::new();
        for request in requests {
            verdicts.push(connection.call(user, request).await.verdict);
        }
        verdicts
    })
}

fn audit_log(cluster: &Cluster) {
    let count = |words: &[&str]| {
        let matches = |line: &&str| line.contains("audit") && words.iter().all(|word| line.contains(word));
        cluster.logs().iter().map(|(_, log)| log.lines().filter(matches).count()).sum::<usize>()
    };
    let [_, follower] = leader_and_follower(cluster, "");
    let delete = [remoting(DELETE_TOPIC_IN_BROKER, "topic=old")];
    assert_eq!(call(cluster, &follower, Some(&User::named("app")), &delete), [Verdict::Succeeded]);
    let flood = vec![send_normal("events"); 500];
    assert_eq!(call(cluster, &follower, Some(&User::named("guest")), &flood), [Verdict::Forbidden; 500]);
    let typo = User { secret: format!("{SECRET_PREFIX}-typo"), ..User::named("monitor") };
    assert_eq!(call(cluster, "n2", Some(&typo), &flood[..1]), [Verdict::Unauthenticated]);
    for words in [
        ["admin", "Topic", "orders"],
        ["admin", "PutSubscriptionGroup", "live"],
        ["admin", "ChangeAcl", "guest"],
        ["app", "old", "127.0.0.1"],
        ["guest", "Topic:events", "127.0.0.1"],
        ["monitor", "SendMessage", "127.0.0.1"],
    ] {
        wait_until(&format!("an audit line has {words:?}"), || count(&words) > 0);
    }
    assert_eq!(count(&["DELETE_TOPIC_IN_BROKER"]), 1, "a forwarded change is logged once");
    let denials = count(&["guest", "SendMessage"]);
    assert!(denials < 10, "{denials} of 500 denials were logged");
}

/// Checks who may use the HTTP ports, and returns the metrics.
fn metrics(cluster: &Cluster) -> Vec<(String, String)> {
    let (tls, monitor) = (Transport::tls(cluster), User::named("monitor"));
    let wrong_secret = User { secret: "wrong".to_owned(), ..monitor.clone() };
    let of_node = |node: &str| {
        let address = cluster.address(node, "metrics");
        let get = |transport: &Transport, user| block_on(transport.get(&address, "/metrics", user));
        let status = |transport, user| get(transport, user).map(|(status, _)| status);
        let guest = User::named("guest");
        let statuses = [None, Some(&wrong_secret), Some(&guest)]
            .map(|user| block_on(tls.get(&address, "/metrics", user)).map(|(status, _)| status));
        assert_eq!(statuses, [401, 401, 403].map(Some), "{node}");
        assert_ne!(status(&Transport::PLAINTEXT, None), Some(200), "{node}");
        let probes = cluster.address(node, if node.starts_with('b') { "admin" } else { "metrics" });
        for path in ["/livez", "/readyz"] {
            assert_eq!(block_on(Transport::PLAINTEXT.get(&probes, path, None)).expect(path).0, 200, "{node}");
        }
        let (status, text) = get(&tls, Some(&monitor)).expect("a response");
        assert!(status == 200 && text.contains("# TYPE"), "{node}: {text}");
        (format!("the metrics of {node}"), text)
    };
    ["b1", "n1"].map(of_node).into()
}

fn tool_outputs(cluster: &Cluster) -> Vec<(String, String)> {
    let commands = [
        "status",
        "getBrokerConfig",
        "listUser",
        "getUser -u app",
        "listAcl",
        "getAcl -s User:app",
        "--help",
    ];
    let both_formats = commands.into_iter().flat_map(|args| [args.to_owned(), format!("--json {args}")]);
    let mut outputs: Vec<_> =
        both_formats.map(|args| (format!("mqadmin {args}"), cluster.admin(&args).exits(0, ""))).collect();
    outputs.extend(
        ["status", "endpoints"].map(|args| (format!("cluster.sh {args}"), cluster.script(args).exits(0, ""))),
    );
    for node in cluster.nodes() {
        let process = |file| read(format!("/proc/{}/{file}", cluster.pid(&node)));
        outputs.push((format!("the process of {node}"), process("cmdline") + &process("environ")));
    }
    outputs
}

fn name_server_outage(cluster: &Cluster) {
    let [leader, follower] = leader_and_follower(cluster, "");
    cluster.kill(&["n1", "n2", "n3"]);
    cluster.kill(&[&follower]);
    cluster.start_node(&follower, None);
    let (app, guest) = (User::named("app"), User::named("guest"));
    let requests = || {
        [
            send_normal("events"),
            send_v2("events", ""),
            receive("receivers", "events", 5),
            pull(PULL_MESSAGE, "readers", "events"),
        ]
    };
    wait_until("the restarted broker serves its users", || {
        let unsigned = call(cluster, &follower, None, &requests());
        assert!(!unsigned.contains(&Verdict::Succeeded), "a starting broker served an unsigned request");
        call(cluster, &follower, Some(&app), &requests()) == [Verdict::Succeeded; 4]
    });
    for node in [leader, follower] {
        assert_eq!(call(cluster, &node, Some(&app), &requests()), [Verdict::Succeeded; 4], "{node}");
        assert_eq!(call(cluster, &node, Some(&guest), &requests()), [Verdict::Forbidden; 4], "{node}");
        assert_eq!(
            call(cluster, &node, None, &requests())[..2],
            [Verdict::Unauthenticated, Verdict::Forbidden]
        );
    }
}

fn assert_no_secret(cluster: &Cluster, outputs: &[(String, String)]) {
    let key = read(cluster.security_file("b1.key")).lines().nth(2).expect("a line of the key").to_owned();
    for secret in [SECRET_PREFIX.to_owned(), User::admin(cluster).secret, key] {
        let hex: String = secret.bytes().map(|byte| format!("{byte:02x}")).collect();
        let list = format!("{:?}", secret.as_bytes()).replace(['[', ']'], "");
        for (name, text) in outputs {
            let line =
                text.lines().find(|line| [&secret, &hex, &list].iter().any(|form| line.contains(*form)));
            assert_eq!(line, None, "a secret is in {name}");
        }
    }
}

/// Asserts that no other account can read a file with a key or a secret, including the servers' own copies.
fn assert_private_files(cluster: &Cluster) {
    let mode =
        |path: &std::path::Path| path.metadata().expect("the file exists").permissions().mode() & 0o777;
    for name in
        cluster.nodes().iter().map(|node| format!("{node}.key")).chain(["ca.key".into(), "admin.env".into()])
    {
        assert_eq!(mode(&cluster.security_file(&name)), 0o600, "{name}");
    }
    let found = command("grep", "-rlF")
        .arg(SECRET_PREFIX)
        .args(["n1", "b1"].map(|node| cluster.path(node, "")))
        .run();
    for path in found.lines().map(std::path::Path::new) {
        let mut chain = path.ancestors().take_while(|path| *path != cluster.dir());
        assert!(chain.any(|path| mode(path) & 0o077 == 0), "other accounts can read {}", path.display());
    }
}
