//! `host bootstrap`: the first requests to a new cluster. It authenticates as a node, because no user exists yet.

use std::time::{Duration, Instant};

use mq_client::admin::{Admin, MemberGroup};
use mq_protocol::cluster::UserType;
use mq_protocol::kv_namespaces::STABLE_ADDRESSES;

use super::directory::{self, ADMINISTRATOR, Directory, ENVIRONMENT, MANIFEST};
use super::settings::Settings;
use crate::error::{CliError, CliResult};
use crate::files::at;
use crate::options::GlobalOptions;
use crate::progress::Progress;
use crate::security::SecurityOptions;
use crate::{init, output, stable_addresses, status};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(
    options: &GlobalOptions,
    mut directory: Directory,
    within: Duration,
) -> CliResult<String> {
    let (first, deadline) = (&directory.hosts[0], Instant::now() + within);
    let node_name = first.main().node_name();
    let security =
        node_name.map(|name| SecurityOptions::of_node(&first.path.join("tls"), name)).transpose()?;
    let options = GlobalOptions {
        namesrv: Some(directory::name_servers(directory.members()).join(",")),
        cluster_name: Some(directory.cluster.clone()),
        security: security.unwrap_or_default(),
        ..options.clone()
    };
    let admin = options.admin()?;
    let steps = async {
        wait("the name servers", deadline, async || options.check_cluster().await).await?;
        // Later, an empty user table means lost name servers, and a new user would replace the brokers' copies of it.
        if directory.manifest.is_new && node_name.is_some() {
            wait("the user table", deadline, async || create_administrator(&admin, &directory).await).await?;
        }
        wait("a healthy cluster", deadline, async || check_health(&admin, &directory).await).await?;
        for (group, address) in &directory.manifest.stable_addresses {
            // Routes with an unreachable address would cut off every remoting client.
            wait(&format!("the stable address {address}"), deadline, async || {
                stable_addresses::connect(address).await
            })
            .await?;
            admin.put_kv(STABLE_ADDRESSES, group, address.clone(), None).await?;
            output::note(format!("{group}: published the stable address {address}"));
        }
        Ok(())
    };
    let resume = format!("to resume, run `{}`", directory::command(&directory.path, "bootstrap"));
    steps.await.map_err(|error: CliError| error.with_note(&resume))?;
    directory.manifest.is_new = false;
    directory::write_json(&directory.path.join(MANIFEST), &directory.manifest)?;
    let environment = init::quote(&directory.path.join(ENVIRONMENT).display().to_string());
    Ok(format!("Cluster {} is healthy. To administer it: . {environment}", directory.cluster))
}

async fn wait(subject: &str, deadline: Instant, attempt: impl AsyncFn() -> CliResult) -> CliResult {
    let progress = Progress::start(format!("waiting for {subject}"));
    loop {
        match attempt().await {
            Err(error) if error.may_pass() && Instant::now() < deadline => {
                progress.set_detail(error.to_string())
            }
            Err(error) if error.may_pass() => {
                return Err(CliError::unavailable(format!("timed out waiting for {subject}: {error}")));
            }
            result => return result,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn create_administrator(admin: &Admin, directory: &Directory) -> CliResult {
    if admin.users().await?.is_empty() {
        let path = directory.path.join(ENVIRONMENT);
        let text = directory::read(&path)?;
        let password = text.lines().find_map(|line| line.strip_prefix("export MQADMIN_SECRET_KEY="));
        // Anything else would need a shell to interpret it.
        let password = password.map(str::trim).and_then(|word| {
            let quoted = word.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
            quoted.filter(|text| !text.contains('\'')).or((init::quote(word) == word).then_some(word))
        });
        let password =
            password.ok_or_else(|| at(&path)("expected the line export MQADMIN_SECRET_KEY='PASSWORD'"))?;
        admin.create_user(ADMINISTRATOR, password, UserType::Super).await?;
        output::note(format!("created the user {ADMINISTRATOR}"));
    }
    Ok(())
}

async fn check_health(admin: &Admin, directory: &Directory) -> CliResult {
    let status = admin.cluster_status().await?;
    for (group, _) in directory.members().flat_map(|host| &host.servers).flat_map(Settings::memberships) {
        if let MemberGroup::Broker(name) = group
            && status.broker_groups.iter().all(|view| view.name != *name)
        {
            return Err(CliError::unavailable(format!("{name} has not registered")));
        }
    }
    let problems = status::problems(&status, &admin.node_statuses(&status).await);
    if problems.is_empty() { Ok(()) } else { Err(CliError::unavailable(problems.join("; "))) }
}
