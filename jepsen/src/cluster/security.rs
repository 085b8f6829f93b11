//! The identities of a run on a cluster that was started with `--secure`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use mq_client::Tls;
use mq_protocol::cluster::acl_change::{Change, CreateUser, PutRules};
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{AclAction, AclChange, AclDecision, AclRule, GetTopicRouteRequest, Secret};
use mq_protocol::names::NODE_CERTIFICATE_NAME;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::v2::{self, Code};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::Cluster;
use crate::rpc::{Connector, Connectors, RequestError, with_timeout};

const USER: &str = "jepsen";
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The variables with which `mqadmin` acts as the administrator.
#[derive(Default)]
pub(super) struct AdminEnvironment(pub(super) BTreeMap<String, String>);

impl std::fmt::Debug for AdminEnvironment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl AdminEnvironment {
    /// Reads the file that the deploy script wrote to `dir`.
    pub(super) fn read(dir: &Path) -> anyhow::Result<Self> {
        let file = dir.join("admin.env");
        let text =
            std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let exports = text.lines().filter_map(|line| line.strip_prefix("export ")?.split_once('='));
        let mut variables: BTreeMap<_, _> =
            exports.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        // The path is the only value that may be quoted for the shell.
        variables.insert("MQADMIN_TLS_CA".into(), dir.join("ca.pem").display().to_string());
        Ok(Self(variables))
    }

    fn get(&self, name: &str) -> anyhow::Result<&str> {
        self.0.get(name).map(String::as_str).with_context(|| format!("admin.env does not export {name}"))
    }
}

/// Creates the ordinary user and waits until every node accepts it. `dir` holds the certificates.
pub(super) async fn set_up(cluster: &Cluster, dir: &Path) -> anyhow::Result<Connectors> {
    let (tls, admin) = (Tls::ca_file(dir.join("ca.pem"))?, &cluster.admin_environment);
    let node =
        tls.clone().node_certificate_files(dir.join("n1.pem"), dir.join("n1.key"), NODE_CERTIFICATE_NAME)?;
    let anonymous = Connector::with_tls(tls);
    let secret = hex::encode(StdRng::from_os_rng().random::<[u8; 16]>());
    let connectors = Connectors {
        user: anonymous.as_user(USER, &secret)?,
        admin: anonymous.as_user(admin.get("MQADMIN_ACCESS_KEY")?, admin.get("MQADMIN_SECRET_KEY")?)?,
        node: Connector::with_tls(node),
    };
    let name_servers = cluster.names.iter().map(|(_, address)| address.clone());
    let client = connectors.admin.client_builder().name_servers(name_servers).build()?;
    let end = Instant::now() + TIMEOUT;
    while let Err(error) = client.admin().change_acl(user_with_rules(&secret)).await {
        ensure!(Instant::now() < end, "cannot create the user {USER} within {TIMEOUT:?}: {error}");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    for (node, address) in cluster.names.iter().chain(&cluster.clients) {
        loop {
            let served = is_served(&connectors.user, node, address).await;
            if served == Ok(true) {
                break;
            }
            ensure!(Instant::now() < end, "{node} does not serve {USER} after {TIMEOUT:?}: {served:?}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(connectors)
}

fn user_with_rules(secret: &str) -> Vec<AclChange> {
    let allow = |resource: &str, actions: &[AclAction]| AclRule {
        resource: resource.to_owned(),
        actions: actions.iter().map(|action| i32::from(*action)).collect(),
        decision: AclDecision::Allow.into(),
        ..Default::default()
    };
    let rules =
        vec![allow("Topic:*", &[AclAction::Pub, AclAction::Sub]), allow("Group:*", &[AclAction::Sub])];
    let user = CreateUser { secret: Some(Secret { value: secret.to_owned() }), ..Default::default() };
    [Change::CreateUser(user), Change::PutRules(PutRules { rules })]
        .map(|change| AclChange { user: USER.to_owned(), change: Some(change) })
        .to_vec()
}

/// Queries a route at a name server's API port or a broker's client port. Returns `false` if that is denied.
pub(super) async fn is_served(
    connector: &Connector,
    node: &str,
    address: &str,
) -> Result<bool, RequestError> {
    let (channel, name) = (connector.connect(address).await?, "jepsen-absent".to_owned());
    let error = if node.starts_with('n') {
        let request = GetTopicRouteRequest { name, ..Default::default() };
        with_timeout(RegistryClient::new(channel).get_topic_route(request)).await.err()
    } else {
        let topic = Some(v2::Resource { name, ..Default::default() });
        let mut request = tonic::Request::new(v2::QueryRouteRequest { topic, ..Default::default() });
        let client_id = tonic::metadata::AsciiMetadataValue::from_static(USER);
        request.metadata_mut().insert(mq_protocol::headers::CLIENT_ID, client_id);
        let status = with_timeout(MessagingServiceClient::new(channel).query_route(request)).await?.status;
        let served =
            status.as_ref().is_some_and(|status| matches!(status.code(), Code::Ok | Code::TopicNotFound));
        (!served).then(|| RequestError::from_status(status.as_ref()))
    };
    match error {
        None => Ok(true),
        Some(RequestError::Fail(cause) | RequestError::Unknown(cause)) if cause.is_denial() => Ok(false),
        Some(error) => Err(error),
    }
}
