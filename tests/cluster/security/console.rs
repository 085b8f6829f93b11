//! Who may use the web console, and for what. `tests/console/` tests it in a browser.

use std::process::Command;

use mq_tests::{Background, Cluster, CommandExt, TIMEOUT, bin_dir, block_on, read, wait_for, wait_until};

use super::wire::{Transport, User};
use super::{apply, create, new_user};

const MARKUP: &str = "%3Cscript%3Ealert(%22x%22)%3C%2Fscript%3E";
const ESCAPED: &str = "&lt;script&gt;alert(&quot;x&quot;)&lt;/script&gt;";

#[derive(Clone)]
struct Browser {
    transport: Transport,
    address: String,
    user: Option<User>,
    headers: &'static str,
}

impl Browser {
    fn with_headers(&self, headers: &'static str) -> Self {
        Self { headers, ..self.clone() }
    }

    fn logged_in(&self, user: User) -> Self {
        Self { user: Some(user), ..self.clone() }
    }

    /// Sends `request`, a path or `POST path form`, and asserts the status. Returns the whole response.
    #[track_caller]
    fn expect(&self, status: u16, request: &str) -> String {
        let (line, form) = match request.split(' ').collect::<Vec<_>>()[..] {
            [method, path, form] => (format!("{method} {path}"), form),
            _ => (format!("GET {request}"), ""),
        };
        let kind = "Content-Type: application/x-www-form-urlencoded";
        let head =
            format!("{line} HTTP/1.1\r\n{}\r\n{kind}\r\nContent-Length: {}\r\n", self.headers, form.len());
        let response = block_on(self.transport.http(&self.address, &head, self.user.as_ref(), form));
        let (actual, text) = response.expect("a response");
        assert_eq!(actual, status, "{line} with {}: {text}", self.headers);
        text
    }
}

#[test]
fn console_follows_the_access_rules() {
    let cluster = Cluster::builder().three_groups().secure().set("console.enabled", "true").start();
    create(&cluster, &["own", "foreign"], &["own-readers", "foreign-readers"]);
    cluster.admin("send --topic foreign --key k --body confidential").run();
    let tenant = new_user("tenant", "Pub|Sub|Get|Create Topic:own*, Sub|Get Group:own*");
    block_on(apply(&cluster, [tenant, new_user("monitor", "Get Cluster:local")].concat()));
    let (transport, address) = (Transport::tls(&cluster), cluster.address("b1", "admin"));
    let anonymous = Browser { transport, address, user: None, headers: "Host: localhost" };

    assert!(anonymous.expect(401, "/").contains("www-authenticate: Basic"));
    anonymous.logged_in(User { secret: "wrong".to_owned(), ..User::named("tenant") }).expect(401, "/");
    let plaintext = Browser { transport: Transport::PLAINTEXT, ..anonymous.clone() };
    let redirect = plaintext.expect(307, "/topics");
    assert!(
        redirect.contains("location: https://localhost/topics") && !redirect.contains("www-authenticate")
    );
    plaintext.logged_in(User::admin(&cluster)).expect(403, "POST /topics/new topic=plain");
    plaintext.expect(200, "/readyz");

    let admin = anonymous.logged_in(User::admin(&cluster));
    assert!(admin.expect(200, "/messages?topic=foreign&q=k").contains("confidential"));
    assert!(admin.expect(200, "/").contains("Name servers"));
    admin
        .with_headers("Host: localhost\r\nOrigin: https://other.test")
        .expect(403, "POST /topics/new topic=x");
    let monitor = anonymous.logged_in(User::named("monitor"));
    assert!(monitor.expect(200, "/consumers").contains("foreign-readers"));
    monitor.expect(200, "/clients");
    monitor.expect(403, "/messages?topic=foreign");

    tenant_is_confined(&anonymous.logged_in(User::named("tenant")));
    let topics = admin.expect(200, "/topics");
    let row = |name: &str| topics.split("<tr>").find(|row| row.contains(&format!(">{name}</a>")));
    let copies = ["own-new", "own-fifo", "plain", "x", "other"]
        .map(|name| Some(row(name)?.matches("broker-").count()));
    assert_eq!(copies, [Some(3), Some(1), None, None, None]);
    for words in
        [["change", "PutTopic", "own-new"], ["change", "SendMessage", "own"], ["denied", "PutTopic", "other"]]
    {
        wait_until("the audit log has the request", || {
            let log = read(cluster.path("b1", "log"));
            log.lines().any(|line| line.contains("tenant") && words.iter().all(|word| line.contains(word)))
        });
    }
}

fn tenant_is_confined(tenant: &Browser) {
    for change in
        ["/topics/new topic=own-new", "/topics/new topic=own-fifo&type=FIFO", "/topic/send topic=own&body=b"]
    {
        tenant.expect(303, &format!("POST {change}"));
    }
    for view in ["/", "/topic?topic=own", "/messages?topic=own", "/consumer?group=own-readers"] {
        let page = tenant.expect(200, view);
        assert!(!page.contains("foreign") && !page.contains("Name servers"), "{view}: {page}");
    }
    for request in [
        "/topics",
        "/consumers",
        "/clients",
        "/dead-letters",
        "/topic?topic=foreign",
        "/topic?topic=own&namespace=other",
        "/consumer?group=foreign-readers",
        "/messages?topic=foreign",
        "/messages?topic=foreign&by=key&q=k",
        "/messages?topic=foreign&by=offset&q=0",
        "/message?topic=foreign&offset=0",
        "/dead-letters/group?group=foreign-readers",
        "POST /topics/new topic=other",
        "POST /topic/send topic=foreign&body=b",
        "POST /dead-letters/redrive group=own-readers&all=1",
    ] {
        assert!(!tenant.expect(403, request).contains("confidential"), "{request}");
    }
    assert!(tenant.expect(200, "/message?topic=own&id=1&group=foreign-readers").contains("no permission"));
}

#[test]
fn console_without_authentication_rejects_other_sites_and_escapes_text() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut dev = Command::new(bin_dir().join("mqbroker"));
    dev.args(["dev", "--data"]).arg(dir.path().join("data"));
    for port in ["client", "api", "raft", "metrics", "admin"] {
        dev.arg(format!("--{port}-listen=127.0.0.1:0"));
    }
    let dev = Background::spawn(&mut dev, &dir.path().join("dev"));
    let address = wait_for("the broker prints its console", TIMEOUT, || {
        let output = dev.stdout();
        let url = output.lines().find_map(|line| line.strip_prefix("console"))?.trim();
        Some(url.strip_prefix("http://")?.trim_end_matches('/').to_owned())
    });
    let own = "Host: localhost:1\r\nOrigin: http://localhost:1";
    let browser = Browser { transport: Transport::PLAINTEXT, address, user: None, headers: own };

    for headers in [
        "Host: localhost:1\r\nOrigin: http://localhost:2",
        "Host: localhost:1\r\nOrigin: null",
        "Host: localhost:1\r\nSec-Fetch-Site: same-site",
        "Host: localhost:1\r\nSec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: iframe",
        "Host: rebound.test:1\r\nOrigin: http://rebound.test:1\r\nSec-Fetch-Site: same-origin",
    ] {
        browser.with_headers(headers).expect(403, "POST /topics/new topic=t");
        browser.with_headers(headers).expect(403, "/topics");
    }
    let linked =
        browser.with_headers("Host: [::1]:1\r\nSec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: document");
    linked.expect(403, "POST /topics/new topic=t");
    linked.expect(200, "/topics/new?topic=t");
    browser.expect(404, "/topic?topic=t");

    browser.expect(303, "POST /topics/new topic=t&queues=1");
    browser.expect(400, "POST /topics/new topic=t");
    browser.expect(400, "POST /topics/new topic=u&queues=-1");
    browser.expect(414, &format!("/topics?filter={}", "x".repeat(20_000)));
    browser.expect(413, &format!("POST /topic/send topic=t&body={}", "x".repeat(256 << 10)));
    let fields = ["body=", "keys=", "tag=", "properties=name%3D"].map(|field| format!("&{field}{MARKUP}"));
    browser.expect(303, &format!("POST /topic/send topic=t{}", fields.concat()));
    for (status, request) in [
        (200, "/messages?topic=t".to_owned()),
        (200, format!("/messages?topic=t&q={MARKUP}")),
        (200, "/message?topic=t&offset=0".to_owned()),
        (200, format!("/topics?filter={MARKUP}")),
        (400, format!("POST /topics/new topic={MARKUP}")),
    ] {
        let page = browser.expect(status, &request);
        assert!(page.contains(ESCAPED) && !page.contains("<script>"), "{request}: {page}");
        assert!(page.contains("content-security-policy: default-src 'none'") && page.contains("nosniff"));
    }
}
