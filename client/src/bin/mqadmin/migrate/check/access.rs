//! Checks that RaftMQ's users and TLS settings admit the clients that RocketMQ admits.

use std::collections::BTreeMap;

use mq_protocol::cluster::UserType;
use mq_protocol::signature::SigningKey;
use mq_remoting::{Frame, request, response};
use serde_json::Value;

use super::Findings;
use crate::error::CliResult;
use crate::migrate::context::Context;
use crate::migrate::remote::Pool;
use crate::migrate::rocketmq::RocketMq;
use crate::options::GlobalOptions;

const GET_BROKER_CLUSTER_ACL_CONFIG: i32 = 54;
const CREATE_USER: &str =
    "create it on RaftMQ with the same password and rules: `mqadmin importAcl`, or createUser and createAcl";

/// Returns whether every master requires credentials.
pub(super) fn authenticates(old: &RocketMq) -> bool {
    old.masters
        .iter()
        .all(|master| master.is_enabled("aclEnable") || master.is_enabled("authenticationEnabled"))
}

pub(super) async fn accepts_plaintext(options: &GlobalOptions, old: &RocketMq) -> bool {
    let pool = Pool::new(options, None, None);
    for master in &old.masters {
        let server = pool.server(&master.name, master.server.address());
        let denials = [response::NO_PERMISSION, response::SYSTEM_ERROR];
        if server.exchange(Frame::request(request::GET_ALL_DELAY_OFFSET), &denials).await.is_ok() {
            return true;
        }
    }
    false
}

impl Findings {
    /// Returns RocketMQ's enabled users, with their keys if it tells them.
    async fn users(&mut self, old: &RocketMq) -> CliResult<BTreeMap<String, Option<SigningKey>>> {
        let mut users = BTreeMap::new();
        for master in &old.masters {
            let (code, [list, name, password]) = if master.is_enabled("authenticationEnabled") {
                (request::AUTH_LIST_USER, ["", "username", "password"])
            } else if master.is_enabled("aclEnable") {
                (GET_BROKER_CLUSTER_ACL_CONFIG, ["/plainAccessConfigs", "accessKey", "secretKey"])
            } else {
                continue;
            };
            let Some(body): Option<Value> =
                master.server.find(Frame::request(code), response::REQUEST_CODE_NOT_SUPPORTED).await?
            else {
                self.warn(
                    "unchecked",
                    "users",
                    "this release of RocketMQ does not list them",
                    "run `mqadmin importAcl` with its plain_acl.yml",
                );
                continue;
            };
            let listed = body.pointer(list).and_then(Value::as_array).into_iter().flatten();
            let mut has_whitelist =
                body["globalWhiteAddrs"].as_array().is_some_and(|addresses| !addresses.is_empty());
            for user in listed.filter(|user| user["userStatus"] != "disable") {
                has_whitelist |=
                    user["whiteRemoteAddress"].as_str().is_some_and(|address| !address.trim().is_empty());
                users.extend(
                    user[name]
                        .as_str()
                        .map(|name| (name.to_owned(), user[password].as_str().map(SigningKey::new))),
                );
            }
            if has_whitelist {
                let problem =
                    "its address whitelist admits clients without valid credentials, which RaftMQ rejects";
                self.warn(
                    "whitelist",
                    &master.name,
                    problem,
                    "give them credentials; auth.mode = \"permissive\" logs who lacks them",
                );
            }
        }
        Ok(users)
    }

    pub(super) async fn users_to_create(&mut self, old: &RocketMq) -> CliResult {
        for user in self.users(old).await?.keys() {
            self.warn("user", &format!("user {user}"), "users are not copied", CREATE_USER);
        }
        Ok(())
    }

    /// `configs` are the settings of RaftMQ's brokers.
    pub(super) async fn access(&mut self, cx: &Context<'_>, old: &RocketMq, configs: &[Value]) -> CliResult {
        let has_mode =
            |section: &str, mode: &str| configs.iter().any(|config| config[section]["mode"] == mode);
        let (is_plaintext, remedy) =
            (accepts_plaintext(cx.options, old).await, "set tls.mode = \"permissive\" on all nodes");
        if has_mode("tls", "required") && is_plaintext {
            self.error("tls", "RaftMQ", "it requires TLS, which RocketMQ's clients may not use", remedy);
        } else if has_mode("tls", "off") && is_plaintext {
            self.warn("tls", "RaftMQ", "it rejects TLS, which some of RocketMQ's clients may use", remedy);
        } else if has_mode("tls", "off") && !old.masters.is_empty() {
            self.error("tls", "RaftMQ", "it rejects TLS, which RocketMQ enforces", remedy);
        }
        let is_closed =
            |config: &Value| config["auth"]["mode"] == "required" && config["allow_anonymous"] != true;
        match (configs.iter().any(is_closed), authenticates(old)) {
            (true, true) => self.compare_users(cx, old).await?,
            (true, false) => {
                let remedy = "set allow_anonymous = true on all nodes until every client has credentials";
                self.error(
                    "authentication",
                    "RaftMQ",
                    "it requires credentials, and RocketMQ does not",
                    remedy,
                );
            }
            (false, true) if !old.masters.is_empty() => {
                self.warn(
                    "authentication",
                    "RaftMQ",
                    "it admits anyone, and RocketMQ does not",
                    "set auth.mode = \"required\", without allow_anonymous",
                );
            }
            (false, _) => {}
        }
        Ok(())
    }

    async fn compare_users(&mut self, cx: &Context<'_>, old: &RocketMq) -> CliResult {
        let ours = cx.admin.users().await?;
        for (name, key) in self.users(old).await? {
            let subject = &format!("user {name}");
            let Some(user) = ours.iter().find(|user| user.name == name && !user.disabled) else {
                self.error(
                    "missing-user",
                    subject,
                    "RaftMQ has no such user, or it is disabled",
                    CREATE_USER,
                );
                continue;
            };
            if user.rules.is_empty() && user.r#type() != UserType::Super {
                self.warn(
                    "no-rules",
                    subject,
                    "it has no rules on RaftMQ, so it can neither send nor consume",
                    "add them with createAcl",
                );
            }
            if let Some(key) = key
                && is_denied(cx, (name, key)).await
            {
                let remedy = "give it the same password with updateUser";
                self.error(
                    "password",
                    subject,
                    "RaftMQ rejects the password that it has on RocketMQ",
                    remedy,
                );
            }
        }
        Ok(())
    }
}

/// Sends a request that every user may send to the first name server that responds.
async fn is_denied(cx: &Context<'_>, keys: (String, SigningKey)) -> bool {
    let pool = Pool::new(cx.options, Some(keys), cx.raftmq.tls.clone());
    for address in cx.admin.name_server_addresses() {
        let request = Frame::request(request::GET_BROKER_CLUSTER_INFO);
        if let Ok(frame) =
            pool.server("name server", &address).exchange(request, &[response::NO_PERMISSION]).await
        {
            return frame.code == response::NO_PERMISSION;
        }
    }
    false
}
