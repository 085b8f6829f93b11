//! A Prometheus server that runs the sample configuration against a test cluster.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use mq_tests::{Background, Cluster, CommandExt, TIMEOUT, command, read, repository, wait_until, write};
use serde_json::Value;

/// Returns `prometheus` or `promtool` as unpacked by `deploy/setup.sh`, or else the name to find in `PATH`.
pub fn program(name: &str) -> PathBuf {
    let script = r#". deploy/build-env.sh; echo -n "$RAFTMQ_CACHE/prometheus""#;
    let unpacked =
        PathBuf::from(command("bash", "-c").arg(script).current_dir(repository()).run()).join(name);
    if unpacked.exists() { unpacked } else { name.into() }
}

pub struct Prometheus {
    address: String,
    _process: Background,
}

impl Prometheus {
    pub fn start(cluster: &Cluster) -> Self {
        let (password, config) = (cluster.scratch("password"), cluster.scratch("prometheus.yml"));
        write(&password, "secret-of-the-monitor\n");
        cluster.admin("createUser -u monitor --password-file").arg(&password).run();
        cluster.admin("createAcl -s User:monitor -r Cluster:* -a Get -d Allow").run();
        let samples = repository().join("deploy/monitoring");
        let mut text = read(samples.join("prometheus.yml"))
            .replace("15s", "1s")
            .replace("DefaultCluster", "local")
            .replace("alerts.yml", &samples.join("alerts.yml").to_string_lossy())
            .replace("/etc/prometheus/raftmq/ca.pem", &cluster.security_file("ca.pem").to_string_lossy())
            .replace("/etc/prometheus/raftmq/password", &password.to_string_lossy());
        for host in 1..=3 {
            for (server, port) in [("b", 5557), ("n", 9879)] {
                let address = cluster.address(&format!("{server}{host}"), "metrics");
                text = text.replace(&format!("mq{host}.example:{port}"), &address);
            }
        }
        assert!(!text.contains(".example"), "a target is not a node of this cluster:\n{text}");
        write(&config, &text);
        let address = cluster.spare_address(0);
        let mut command = Command::new(program("prometheus"));
        command.arg("--config.file").arg(config).arg("--storage.tsdb.path").arg(cluster.scratch("tsdb"));
        command.args(["--web.listen-address", &address]);
        Self { address, _process: Background::spawn(&mut command, &cluster.scratch("prometheus")) }
    }

    /// Returns the samples of an instant query, which must be valid.
    #[track_caller]
    pub fn query(&self, expression: &str) -> Vec<Value> {
        let mut path = "/api/v1/query?query=".to_owned();
        expression.bytes().for_each(|byte| write!(path, "%{byte:02X}").expect("a string"));
        let mut response = self.get(&path).expect("Prometheus responds");
        assert_eq!(response["status"], "success", "{expression}: {response}");
        serde_json::from_value(response["data"]["result"].take()).expect("a vector")
    }

    /// Returns the value of a query that has at most one sample, if that is a whole number and not negative.
    pub fn value(&self, expression: &str) -> Option<u64> {
        self.query(expression).first()?["value"][1].as_str()?.parse().ok()
    }

    /// Waits until each query has had its value.
    #[track_caller]
    pub fn await_values(&self, expected: &[(&str, u64)]) {
        wait_until("Prometheus is ready", || self.get("/api/v1/rules").is_some());
        let deadline = Instant::now() + TIMEOUT;
        for &(expression, expected) in expected {
            while self.value(expression) != Some(expected) {
                let found = self.query(expression);
                assert!(Instant::now() < deadline, "{expression} is not {expected}: {found:?}");
                std::thread::sleep(Duration::from_millis(200));
            }
        }
    }

    pub fn get(&self, path: &str) -> Option<Value> {
        let (mut stream, mut response) = (TcpStream::connect(&self.address).ok()?, String::new());
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        stream.read_to_string(&mut response).ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }
}
