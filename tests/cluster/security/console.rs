//! Who may use the web console, and for what. `tests/console/` tests it in a browser.

use std::process::Command;

use mq_protocol::v2;
use mq_tests::{Background, Cluster, CommandExt, TIMEOUT, bin_dir, block_on, read, wait_for, wait_until};

use super::requests::{heartbeat, messaging, resource};
use super::wire::{Connection, Transport, User, Verdict};
use super::{apply, create, new_user};

const MARKUP: &str = "%3Cscript%3Ealert(%22x%22)%3C%2Fscript%3E";
const ESCAPED: &str = "&lt;script&gt;alert(&quot;x&quot;)&lt;/script&gt;";
const PASSWORD: &str = "typed-into-the-console";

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
    block_on(apply(&cluster, [tenant, new_user("monitor", "Get Cluster:local, List Topic:*")].concat()));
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
    assert!(["/topics", "/consumers"].iter().all(|list| !monitor.expect(200, list).contains("/new")));
    assert!(!monitor.expect(200, "/settings").contains("/setting?"));
    block_on(async {
        let mut producer = Connection::new(&admin.transport, &cluster.address("b1", "api"));
        producer.call(admin.user.as_ref(), &heartbeat("app", &[]).into()).await;
        let page =
            monitor.transport.get(&monitor.address, "/clients?filter=produc", monitor.user.as_ref()).await;
        assert!(page.expect("a response").1.contains(">producers<"));
    });
    monitor.expect(403, "/messages?topic=foreign");

    tenant_is_confined(&anonymous.logged_in(User::named("tenant")));
    let topics = admin.expect(200, "/topics");
    let row = |name: &str| topics.split("<tr>").find(|row| row.contains(&format!(">{name}</a>")));
    let copies = ["own-new", "own-fifo", "plain", "x", "other"]
        .map(|name| Some(row(name)?.matches("broker-").count()));
    assert_eq!(copies, [Some(3), Some(1), None, None, None]);
    pages_have_each_message_once(&cluster, &admin);
    quota_limits_a_user(&cluster, &admin);
    changes_are_guarded(&cluster, &admin);
    for words in [
        "tenant change PutTopic own-new",
        "tenant change SendMessage own",
        "tenant denied PutTopic other",
        "tenant denied DeleteTopic own",
        "tenant denied ResetOffset own",
        "admin change ResetOffset own-new",
        "admin change DeleteTopic own-new",
        "admin change DeleteSubscriptionGroup own-readers",
        "admin change UpdateSettings default_topic_queues",
        "admin change ChangeAcl newcomer",
    ] {
        wait_until(&format!("the audit log has: {words}"), || {
            let log = read(cluster.path("b1", "log"));
            assert!(!log.contains(PASSWORD));
            log.lines().any(|line| words.split(' ').all(|word| line.contains(word)))
        });
    }
}

/// Returns each text of `page` that lies between `start` and the next `end`.
fn between<'a>(page: &'a str, start: &'a str, end: char) -> impl Iterator<Item = &'a str> {
    page.split(start).skip(1).filter_map(move |rest| rest.split(end).next())
}

/// A batch has one store time, and more messages with one key than the index returns at once.
fn pages_have_each_message_once(cluster: &Cluster, admin: &Browser) {
    let one = |number: u64| {
        let keys = vec![if number.is_multiple_of(10) { "other" } else { "a key" }.to_owned()];
        let system = message!(v2::SystemProperties { message_id: format!("01{number:032X}"), keys: keys });
        message!(v2::Message {
            topic: resource("own-fifo"),
            system_properties: v2::SystemProperties { message_group: Some("g".into()), ..system },
            body: number.to_string()
        })
    };
    let batch = messaging("SendMessage", v2::SendMessageRequest { messages: (1..=150).map(one).collect() });
    let reply = block_on(async {
        let mut connection = Connection::new(&admin.transport, &cluster.address("b1", "client"));
        connection.call(admin.user.as_ref(), &batch).await
    });
    assert_eq!(reply.verdict, Verdict::Succeeded, "{}", reply.detail);
    let bodies = |query: &str| {
        let (mut next, mut bodies) = (Some(format!("/messages?{query}")), Vec::<u64>::new());
        while let Some(page) = next.map(|url| admin.expect(200, &url)) {
            bodies.extend(
                between(&page, "class=\"preview\">", '<').map(|body| body.parse::<u64>().expect("a number")),
            );
            next = between(&page, "rel=\"next\" href=\"", '"').next().map(|url| url.replace("&amp;", "&"));
        }
        bodies
    };
    assert_eq!(bodies("topic=own-fifo"), Vec::from_iter((1..=150).rev()));
    assert_eq!(bodies("topic=own-fifo&q=a+key"), Vec::from_iter((1..=150).rev().filter(|n| n % 10 != 0)));
    assert_eq!(bodies("topic=own-fifo&by=offset&q=100"), Vec::from_iter(101..=150));
    for query in
        ["page=broker-x", "page=broker-a,broker-a", "from=yesterday", "from=2027-01-02&before=2027-01-01"]
    {
        admin.expect(400, &format!("/messages?topic=own-fifo&{query}"));
    }
}

fn quota_limits_a_user(cluster: &Cluster, admin: &Browser) {
    admin.expect(400, "POST /quota kind=group&name=own-readers&bytes=1");
    admin.expect(303, "POST /quota kind=user&name=tenant&messages=1&bytes=1");
    assert!(admin.expect(200, "/quotas").contains(">tenant</th>"));
    wait_until("the user's quota rejects a send", || {
        let system =
            message!(v2::SystemProperties { message_id: format!("01{:032X}", mq_runtime::random::u64()) });
        let one = message!(v2::Message { topic: resource("own"), system_properties: system, body: "x" });
        let send = messaging("SendMessage", v2::SendMessageRequest { messages: vec![one] });
        let reply = block_on(async {
            let mut connection = Connection::new(&admin.transport, &cluster.address("b1", "client"));
            connection.call(Some(&User::named("tenant")), &send).await
        });
        reply.detail.contains("exceeds its quota")
    });
    admin.expect(400, "POST /quota/delete kind=user&name=tenant");
    admin.expect(303, "POST /quota/delete kind=user&name=tenant&confirm=1");
    assert!(admin.expect(200, "/quotas").contains("No quotas"));
    assert!(admin.expect(404, "POST /quota/delete kind=user&name=tenant&confirm=1").contains("has no quota"));
}

fn changes_are_guarded(cluster: &Cluster, admin: &Browser) {
    let preview = admin.expect(200, "/consumer/reset?group=own-readers&topic=own-new&to=end");
    let fields = between(&preview, "type=\"hidden\" name=\"", '>')
        .map(|field| field.replace("\" value", "").replace('"', ""));
    let reset = format!("POST /consumer/reset {}", Vec::from_iter(fields).join("&"));
    assert!(admin.expect(400, &reset.replace("advance=", "other=")).contains("out of date"));
    assert!(admin.expect(200, &reset).contains("has subscribed"));
    admin.expect(303, &format!("POST /users/new user=newcomer&password={PASSWORD}"));
    for (change, confirmation) in [
        ("/topic/edit topic=own-fifo&queues=2", "allow_reorder=1"),
        ("/topic/delete topic=own-new", "confirm=own-new"),
        ("/setting key=default_topic_queues&value=4", "confirm=1"),
        ("/user/rule user=tenant&resource=topic:own*&decision=Deny&Pub=1", "confirm=1"),
        ("/user/rule/delete user=tenant&resource=Topic:own*", "confirm=1"),
        (&format!("/user/edit user=newcomer&password={PASSWORD}2"), "confirm=1"),
        ("/user/delete user=newcomer", "confirm=newcomer"),
    ] {
        assert!(!admin.expect(400, &format!("POST {change}")).contains(PASSWORD));
        admin.expect(303, &format!("POST {change}&{confirmation}"));
    }
    admin.expect(400, "POST /user/delete user=admin&confirm=admin");
    admin.expect(400, "POST /user/edit user=admin&type=Normal&confirm=1");
    admin.expect(400, "POST /user/rule/delete user=monitor&resource=&confirm=1");
    // Forms that were left open.
    admin.expect(404, "POST /topic/edit topic=own-new&queues=2");
    cluster.admin("topic create -t own-new").run();
    assert!(admin.expect(400, &reset).contains("out of date"));
    admin.expect(303, "POST /consumer/delete group=own-readers&confirm=own-readers");
    admin.expect(404, "POST /consumer/edit group=own-readers&max_attempts=2");
}

fn tenant_is_confined(tenant: &Browser) {
    for change in [
        "/topics/new topic=own-new",
        "/topics/new topic=own-fifo&type=FIFO&queues=1",
        "/topic/send topic=own&body=b",
    ] {
        tenant.expect(303, &format!("POST {change}"));
    }
    for view in ["/", "/topic?topic=own", "/messages?topic=own", "/consumer?group=own-readers"] {
        let page = tenant.expect(200, view);
        assert!(!page.contains("foreign") && !page.contains("Name servers"), "{view}: {page}");
        for link in
            ["/delete", "/consumer/edit", "/consumer/reset", "/dead-letters/group", "/users", "/settings"]
        {
            assert!(!page.contains(link), "{view} offers {link}");
        }
    }
    assert!(tenant.expect(403, "/topics").contains("/topics/new"));
    assert!(!tenant.expect(403, "/consumers").contains("/consumers/new"));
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
        "/messages?topic=foreign&from=2020-01-01&contains=conf",
        "/consumer/reset?group=own-readers&topic=own&to=end",
        "/users",
        "/user?user=tenant",
        "/settings",
        "POST /topic/edit topic=foreign&permission=4",
        "POST /topic/delete topic=own&confirm=own",
        "POST /consumers/new group=own-more",
        "POST /consumer/edit group=own-readers&max_attempts=1",
        "POST /consumer/delete group=own-readers&confirm=own-readers",
        "POST /consumer/reset group=own-readers&topic=own",
        "POST /users/new user=boss&password=p&type=Super",
        "POST /user/edit user=tenant&type=Super&confirm=1",
        "POST /user/delete user=monitor&confirm=monitor",
        "POST /user/rule user=tenant&resource=*&decision=Allow&All=1",
        "POST /user/rule/delete user=tenant&resource=Topic:own*&confirm=1",
        "POST /setting key=permission&value=4&confirm=1",
        "/quotas",
        "POST /quota kind=user&name=tenant&messages=1000",
        "POST /quota/delete kind=user&name=tenant&confirm=1",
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
    browser.expect(403, "POST /users/new user=boss&password=p&type=Super");
    browser.expect(400, "/topics?sort=Colour");
    browser.expect(414, &format!("/topics?filter={}", "x".repeat(20_000)));
    browser.expect(413, &format!("POST /topic/send topic=t&body={}", "x".repeat(256 << 10)));
    let fields = ["body=", "keys=", "tag=", "properties=name%3D"].map(|field| format!("&{field}{MARKUP}"));
    browser.expect(303, &format!("POST /topic/send topic=t{}", fields.concat()));
    for (status, request) in [
        (200, "/messages?topic=t".to_owned()),
        (200, format!("/messages?topic=t&q={MARKUP}")),
        (200, format!("/messages?topic=t&contains={MARKUP}")),
        (200, "/message?topic=t&offset=0".to_owned()),
        (200, format!("/topics?filter={MARKUP}")),
        (400, format!("POST /topics/new topic={MARKUP}")),
        (400, format!("POST /topic/edit topic=t&retention={MARKUP}")),
    ] {
        let page = browser.expect(status, &request);
        assert!(page.contains(ESCAPED) && !page.contains("<script>"), "{request}: {page}");
        assert!(page.contains("content-security-policy: default-src 'none'") && page.contains("nosniff"));
    }
    retention_is_set_and_shown(&browser);
}

fn retention_is_set_and_shown(browser: &Browser) {
    assert!(browser.expect(400, "POST /topics/new topic=brief&retention=0s").contains("1s to 3650d"));
    browser.expect(303, "POST /topics/new topic=brief&retention=90m");
    browser.expect(303, "POST /topic/send topic=brief&body=b");
    for view in ["/topics?filter=brief", "/topic?topic=brief"] {
        let page = browser.expect(200, view);
        assert!(page.contains("<td>90m</td>") && page.contains("No subscriber yet"), "{view}: {page}");
    }
    for (old, new, shown) in [("90m", "default", "default"), ("default", "2h", "2h"), ("2h", "", "default")] {
        browser.expect(303, &format!("POST /topic/edit topic=brief&retention={new}&was_retention={old}"));
        assert!(browser.expect(200, "/topic?topic=brief").contains(&format!("<td>{shown}</td>")));
    }
}
