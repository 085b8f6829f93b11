//! The membership admin service on the API port of both servers. Followers respond with the leader's address.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster as wire;
use mq_protocol::cluster::member_admin_server::{MemberAdmin, MemberAdminServer};
use mq_protocol::headers::{self, parse_timeout};
use mq_protocol::v2::Code;
use mq_store::LogIndex;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::config::NodeId;
use crate::error::{MemberError, TransferError};
use crate::group::RaftGroup;

/// Looks up a group by name. An empty name selects the only group.
pub type FindGroup = Arc<dyn Fn(&str) -> Option<RaftGroup> + Send + Sync>;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_TIMEOUT: Duration = Duration::from_secs(30);
/// Time reserved for sending the response before the deadline.
const RESPONSE_MARGIN: Duration = Duration::from_millis(50);

type RpcResult<T> = Result<Response<T>, Status>;

/// Creates the service for the groups that `find` resolves.
pub fn member_admin(find: FindGroup) -> MemberAdminServer<MemberAdminApi> {
    MemberAdminServer::new(MemberAdminApi { find })
}

/// Handlers of the service.
pub struct MemberAdminApi {
    find: FindGroup,
}

/// The affected member and the index of the membership entry.
type AdminResult = Result<(NodeId, LogIndex), AdminError>;

#[derive(Debug, thiserror::Error)]
enum AdminError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error("no group {0:?} here")]
    NoGroup(String),
    #[error("{0}")]
    BadRequest(&'static str),
}

impl MemberAdminApi {
    fn group(&self, name: &str) -> Result<RaftGroup, AdminError> {
        (self.find)(name).ok_or_else(|| AdminError::NoGroup(name.to_owned()))
    }
}

fn parse_deadline(headers: &MetadataMap) -> Result<Instant, AdminError> {
    let timeout = match headers.get(headers::TIMEOUT) {
        None => DEFAULT_TIMEOUT,
        Some(value) => {
            let timeout = value.to_str().ok().and_then(parse_timeout);
            timeout.ok_or(AdminError::BadRequest("invalid grpc-timeout"))?.min(MAX_TIMEOUT)
        }
    };
    Ok(Instant::now() + timeout.saturating_sub(RESPONSE_MARGIN.min(timeout / 4)))
}

fn check_address(address: &str) -> Result<&str, AdminError> {
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(address),
        _ => Err(AdminError::BadRequest("the Raft address is not host:port")),
    }
}

fn result(code: Code, message: impl ToString, changed: bool) -> Option<wire::AdminResult> {
    Some(wire::AdminResult { code: code as i32, message: message.to_string(), changed })
}

/// Maps an error to its code: 50002 retry at the leader, 42900 retry later, 42800 invalid in the current
/// state, 50400 outcome unknown.
fn error_code(error: &AdminError) -> Code {
    let error = match error {
        AdminError::Member(error) => error,
        AdminError::Transfer(TransferError::NotLeader { .. } | TransferError::Stopped) => {
            return Code::HaNotAvailable;
        }
        AdminError::Transfer(TransferError::NoTarget(_)) => return Code::TooManyRequests,
        AdminError::Transfer(TransferError::Deadline) => return Code::ProxyTimeout,
        AdminError::NoGroup(_) => return Code::NotFound,
        AdminError::BadRequest(_) => return Code::BadRequest,
    };
    match error {
        MemberError::NotLeader { .. } | MemberError::Stopped => Code::HaNotAvailable,
        MemberError::ChangeInProgress
        | MemberError::TargetBehind { .. }
        | MemberError::TargetSilent { .. } => Code::TooManyRequests,
        MemberError::NotMember { .. } => Code::NotFound,
        MemberError::IsMember { .. }
        | MemberError::NameInUse { .. }
        | MemberError::TooMany { .. }
        | MemberError::NotInvited { .. }
        | MemberError::NotThatMember { .. }
        | MemberError::IsVoter { .. }
        | MemberError::IsLearner { .. }
        | MemberError::Leads { .. }
        | MemberError::MajorityAtRisk { .. }
        | MemberError::Refused(_) => Code::PreconditionFailed,
        MemberError::Unknown(_) => Code::ProxyTimeout,
    }
}

fn respond(outcome: AdminResult) -> RpcResult<wire::MemberResponse> {
    Ok(Response::new(match outcome {
        Ok((id, index)) => {
            let result = result(Code::Ok, "OK", true);
            wire::MemberResponse { result, id, index: index.0, leader_address: String::new() }
        }
        Err(error) => {
            let result = result(error_code(&error), &error, false);
            let id = match error {
                AdminError::Member(MemberError::IsMember { id, .. }) => id,
                _ => 0,
            };
            let leader_address = match error {
                AdminError::Member(MemberError::NotLeader { leader: Some(leader) })
                | AdminError::Transfer(TransferError::NotLeader { leader: Some(leader) }) => {
                    leader.api_address
                }
                _ => String::new(),
            };
            wire::MemberResponse { result, id, index: 0, leader_address }
        }
    }))
}

#[tonic::async_trait]
impl MemberAdmin for MemberAdminApi {
    async fn list_members(
        &self,
        request: Request<wire::ListMembersRequest>,
    ) -> RpcResult<wire::ListMembersResponse> {
        let name = request.into_inner().group;
        let Ok(group) = self.group(&name) else {
            let result = result(Code::NotFound, format!("no group {name:?} here"), false);
            return Ok(Response::new(wire::ListMembersResponse { result, ..Default::default() }));
        };
        let status = group.status();
        let leader = status.leader.as_ref();
        Ok(Response::new(wire::ListMembersResponse {
            result: result(Code::Ok, "OK", false),
            leader_address: leader.map(|leader| leader.api_address.clone()).unwrap_or_default(),
            group: Some(status.into_wire()),
        }))
    }

    async fn add_member(&self, request: Request<wire::AddMemberRequest>) -> RpcResult<wire::MemberResponse> {
        let deadline = parse_deadline(request.metadata());
        let wire::AddMemberRequest { group, node, raft_address } = request.into_inner();
        let added = async {
            if node.is_empty() {
                return Err(AdminError::BadRequest("the node has no name"));
            }
            let added =
                self.group(&group)?.add_learner(&node, check_address(&raft_address)?, deadline?).await?;
            Ok((added.id, added.index))
        };
        respond(added.await)
    }

    async fn promote_member(&self, request: Request<wire::MemberRequest>) -> RpcResult<wire::MemberResponse> {
        let deadline = parse_deadline(request.metadata());
        let wire::MemberRequest { group, id } = request.into_inner();
        respond(async { Ok((id, self.group(&group)?.promote(id, deadline?).await?)) }.await)
    }

    async fn demote_member(&self, request: Request<wire::MemberRequest>) -> RpcResult<wire::MemberResponse> {
        let deadline = parse_deadline(request.metadata());
        let wire::MemberRequest { group, id } = request.into_inner();
        respond(async { Ok((id, self.group(&group)?.demote(id, deadline?).await?)) }.await)
    }

    async fn remove_member(&self, request: Request<wire::MemberRequest>) -> RpcResult<wire::MemberResponse> {
        let deadline = parse_deadline(request.metadata());
        let wire::MemberRequest { group, id } = request.into_inner();
        respond(async { Ok((id, self.group(&group)?.remove(id, deadline?).await?)) }.await)
    }

    async fn update_member_address(
        &self,
        request: Request<wire::UpdateMemberAddressRequest>,
    ) -> RpcResult<wire::MemberResponse> {
        let deadline = parse_deadline(request.metadata());
        let wire::UpdateMemberAddressRequest { group, id, raft_address, keep_raft_address } =
            request.into_inner();
        let changed = async {
            let index = match keep_raft_address {
                true => self.group(&group)?.refresh_addresses(id, deadline?).await?,
                false => {
                    self.group(&group)?.update_address(id, check_address(&raft_address)?, deadline?).await?
                }
            };
            Ok((id, index))
        };
        respond(changed.await)
    }

    async fn raise_feature_level(
        &self,
        request: Request<wire::RaiseFeatureLevelRequest>,
    ) -> RpcResult<wire::MemberResponse> {
        let deadline = parse_deadline(request.metadata());
        let wire::RaiseFeatureLevelRequest { group, level } = request.into_inner();
        respond(async { Ok((0, self.group(&group)?.raise_feature_level(level, deadline?).await?)) }.await)
    }

    async fn accept_data_loss(
        &self,
        request: Request<wire::MemberRequest>,
    ) -> RpcResult<wire::MemberResponse> {
        let wire::MemberRequest { group, id } = request.into_inner();
        let accepted = async {
            let group = self.group(&group)?;
            if group.node_id() != id {
                return Err(AdminError::BadRequest("this node is not the member that the request names"));
            }
            group.accept_data_loss().await?;
            Ok((id, LogIndex(0)))
        };
        respond(accepted.await)
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::MemberRequest>,
    ) -> RpcResult<wire::MemberResponse> {
        let deadline = parse_deadline(request.metadata());
        let wire::MemberRequest { group, id } = request.into_inner();
        let transferred = async {
            let group = self.group(&group)?;
            if group.members().iter().any(|member| member.id == id && member.is_witness()) {
                let text = format!("node {id} is a witness, which cannot serve clients");
                return Err(MemberError::Refused(text).into());
            }
            group.transfer_leadership(Some(id).filter(|id| *id != 0), deadline?).await?;
            let leader = group.leadership().borrow().leader.as_ref().map_or(id, |leader| leader.id);
            Ok((leader, LogIndex(0)))
        };
        respond(transferred.await)
    }
}
