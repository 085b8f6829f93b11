//! The health checks of both servers, as `mqadmin status`, the probes, the console, the metrics and the log show them.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use assert_cmd::Command;
use mq_raft::testkit::free_ports;
use mq_tests::{Background, CommandExt, TIMEOUT, bin_dir, command, wait_until, write};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const PROGRAMS: [&str; 2] = ["mqbroker", "mqnamesrv"];

/// The only member of its groups.
struct Server {
    program: &'static str,
    dir: TempDir,
    api: String,
    raft: String,
    metrics: String,
    probes: String,
}

impl Server {
    fn new(program: &'static str) -> Self {
        let [api, raft, metrics, client, admin] = free_ports().map(|port| format!("127.0.0.1:{port}"));
        let member = format!("node = 'x1', raft = '{raft}', api = '{api}'");
        let mut text = format!("cluster = 'c'\nnode = 'x1'\ndata = 'data'\napi_listen = '{api}'\n");
        text += &format!("raft_listen = '{raft}'\nmetrics_listen = '{metrics}'\n");
        let probes = if program == "mqbroker" {
            text +=
                &format!("client_listen = '{client}'\nadmin_listen = '{admin}'\nconsole.enabled = true\n");
            for name in ["a", "b", "c"] {
                text += &format!("[[broker.group]]\nname = '{name}'\n");
                text += &format!("members = [{{ {member}, client = '{client}' }}]\n");
            }
            admin
        } else {
            text += &format!("name.members = [{{ {member} }}]\n");
            metrics.clone()
        };
        let dir = tempfile::tempdir().expect("a directory");
        write(dir.path().join("mq.toml"), &text);
        Self { program, dir, api, raft, metrics, probes }
    }

    fn command(&self, args: &str) -> Command {
        let mut command = command(bin_dir().join(self.program), &format!("{args} -c mq.toml"));
        command.current_dir(&self.dir);
        command
    }

    /// Starts the server under a hard limit of 1,024 open files.
    fn start(&self, args: &str) -> Background {
        let mut shell = std::process::Command::new("sh");
        shell
            .args(["-c", r#"ulimit -n 1024 && exec "$0" -c mq.toml "$@""#])
            .arg(bin_dir().join(self.program));
        shell.args(args.split_whitespace()).current_dir(&self.dir).env_remove("NAMESRV_ADDR");
        Background::spawn(&mut shell, &self.dir.path().join("server"))
    }

    fn status(&self) -> Command {
        let option = if self.program == "mqbroker" { "--broker" } else { "-n" };
        command(bin_dir().join("mqadmin"), &format!("{option} {} status", self.api))
    }

    #[track_caller]
    fn await_status(&self, code: i32, texts: &[&str]) {
        wait_until(&format!("status exits with {code} and {texts:?}"), || {
            let output = self.status().output().expect("runs");
            let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            output.status.code() == Some(code) && texts.iter().all(|text| printed.contains(text))
        });
    }

    #[track_caller]
    fn await_page(&self, path: &str, status: u16, text: &str) {
        let address = if path == "/metrics" { &self.metrics } else { &self.probes };
        wait_until(&format!("{path} of {} is {status} with {text:?}", self.program), || {
            get(address, path)
                .is_ok_and(|page| page.starts_with(&format!("HTTP/1.0 {status}")) && page.contains(text))
        });
    }

    #[track_caller]
    fn await_check(&self, name: &str, failed: u8) {
        self.await_page(
            "/metrics",
            200,
            &format!("raftmq_health_check_failed{{check=\"{name}\"}} {failed}\n"),
        );
    }

    fn write_certificate(&self, host: &str, last_year: i32) {
        let mut params = rcgen::CertificateParams::new([host.to_owned()]).expect("a name");
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let key = rcgen::KeyPair::generate().expect("a key");
        let certificate = params.self_signed(&key).expect("signed");
        write(self.dir.path().join("tls.pem"), &(certificate.pem() + &key.serialize_pem()));
    }
}

fn send(address: &str, bytes: &str) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(bytes.as_bytes())?;
    Ok(stream)
}

pub(crate) fn get(address: &str, path: &str) -> std::io::Result<String> {
    std::io::read_to_string(send(address, &format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n"))?)
}

#[test]
fn a_single_copy_is_a_warning_and_a_full_disk_a_failure_that_leaves_the_node_ready() {
    let [broker, name_server] = PROGRAMS.map(Server::new);
    let mut process = broker.start("--set disk.refuse_percent=99");
    broker.await_status(0, &["DISK", "%", "a: x1 has the only copy"]);
    broker.await_check("copies", 1);
    broker.await_check("disk", 0);
    broker.await_page("/", 200, "Healthy");
    assert!(process.terminate().success());

    // Every file system is beyond these limits.
    let _running =
        [broker.start("--set disk.refuse_percent=1"), name_server.start("--set limits.free_bytes_min=1TiB")];
    broker.await_status(10, &["x1: the disk is full", "disk.refuse_percent is 1"]);
    name_server.await_status(10, &["%", "x1: the disk is full", "limits.free_bytes_min"]);
    for server in [&broker, &name_server] {
        server.await_check("disk", 1);
        for path in ["/livez", "/readyz", "/readyz?any", "/readyz?group=b"] {
            server.await_page(path, 200, "true");
        }
    }
    broker.await_page("/", 200, "x1: the disk is full");
    broker.await_page("/", 200, "Degraded");
}

#[test]
fn a_group_without_a_quorum_fails_only_its_own_probe() {
    let (broker, [absent]) = (Server::new("mqbroker"), free_ports().map(|port| format!("127.0.0.1:{port}")));
    let file = broker.dir.path().join("mq.toml");
    let other =
        format!(", {{ node = 'x2', raft = '{absent}', api = '127.0.0.1:1', client = '127.0.0.1:2' }}]");
    write(&file, &(mq_tests::read(&file).trim_end_matches([']', '\n']).to_owned() + &other));
    let _process = broker.start("");
    for (query, status) in [("?group=a", 200), ("?any", 200), ("?group=c", 503), ("", 503)] {
        broker.await_page(&format!("/readyz{query}"), status, "waiting_for");
    }
    broker.await_page("/readyz?group=typo", 503, "no broker group typo");
    broker.await_check("serving", 1);
}

#[test]
fn unusable_certificates_and_plaintext_clients_are_reported() {
    const TLS: &str = "--set tls.mode=required --set tls.certificate=tls.pem --set tls.key=tls.pem";
    const MISSING: &str = "does not cover 127.0.0.1";
    for server in PROGRAMS.map(Server::new) {
        server.write_certificate("old.example", 2001);
        server.command(&format!("config check {TLS}")).exits(0, MISSING);
        let process = server.start(TLS);
        server.await_page("/readyz", 503, "expired on");
        server.await_page("/restartz", 503, "expired on");
        server.await_page("/livez", 200, "true");
        server.await_status(10, &["expired on", MISSING]);
        server.await_check("certificate", 1);
        server.await_check("certificate_names", 1);

        server.write_certificate("127.0.0.1", 3000);
        server.await_page("/readyz", 200, "true");
        server.await_check("certificate_names", 0);
        write(server.dir.path().join("tls.pem"), "garbage");
        server.await_page("/restartz", 503, "failed to reload");
        server.await_page("/readyz", 200, "true");

        let _clients = [(); 20].map(|()| send(&server.api, "\0").expect("connects"));
        server.await_page("/metrics", 200, "raftmq_plaintext_rejections_total 20\n");
        let lines = || {
            process.stderr().matches("plaintext connection: tls.mode is `required` peer=127.0.0.1:").count()
        };
        wait_until("the rejection is logged", || lines() > 0);
        assert!(lines() < 20, "the log is not throttled");
    }
}

#[test]
fn idle_connections_and_sighup_leave_a_server_live_and_a_connection_limit_is_reported() {
    for server in PROGRAMS.map(Server::new) {
        let mut process = server.start("--set limits.connections_max=16");
        server.await_page("/readyz", 200, "true");
        kill_process(Pid::from_raw(process.pid().cast_signed()).expect("a pid"), Signal::HUP)
            .expect("our child");
        // Waiting for each 64 to expire would take several minutes.
        let started = std::time::Instant::now();
        let _idle = [(); 400].map(|()| {
            let mut stream =
                send(&server.probes, "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n").expect("connects");
            stream.read_exact(&mut [0]).expect("a response");
            assert!(started.elapsed() < TIMEOUT);
            stream
        });
        server.await_page("/metrics", 200, "\nprocess_resident_memory_bytes ");
        server.await_page("/metrics", 200, "\nprocess_cpu_seconds_total ");

        server.await_check("connections", 0);
        let clients = [(); 17].map(|()| TcpStream::connect(&server.api).expect("connects"));
        server.await_check("connections", 1);
        wait_until("the limit is logged", || process.stderr().contains("reached the connection limit"));
        drop(clients);
        assert!(process.terminate().success());
    }
}

#[test]
fn a_port_that_cannot_be_bound_gives_an_exit_code_that_systemd_restarts() {
    for server in PROGRAMS.map(Server::new) {
        for address in [&server.api, &server.raft, &server.metrics] {
            let _taken = TcpListener::bind(address).expect("a free port");
            server.command("").exits(1, address);
        }
        // The empty label fails without a DNS query.
        server.command("--set api_listen=a..b:1").exits(1, "cannot listen on a..b:1");
        server.command("config check --set api_listen=a..b:1").exits(0, "until `a..b:1` resolves");
    }
}
