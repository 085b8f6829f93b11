//! Administration of members, on the API port of both servers. Decided by the leader; another member says who that is.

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

/// The group of that name; of an empty one, the only group.
pub type FindGroup = Arc<dyn Fn(&str) -> Option<RaftGroup> + Send + Sync>;

/// A call without a deadline gets this much time; with one, no more than the second.
const TIME: Duration = Duration::from_secs(3);
const TIME_MAX: Duration = Duration::from_secs(30);
/// The answer leaves this long before the deadline.
const ANSWER_MARGIN: Duration = Duration::from_millis(50);

type Answer<T> = Result<Response<T>, Status>;

/// The service for the groups that `find` knows.
pub fn member_admin(find: FindGroup) -> MemberAdminServer<MemberAdminApi> {
    MemberAdminServer::new(MemberAdminApi { find })
}

/// Handlers of the service.
pub struct MemberAdminApi {
    find: FindGroup,
}

/// What a call came to: the member and the entry that changed it.
type Done = Result<(NodeId, LogIndex), Refused>;

enum Refused {
    Member(MemberError),
    Transfer(TransferError),
    NoGroup(String),
    BadRequest(&'static str),
}

impl From<MemberError> for Refused {
    fn from(error: MemberError) -> Self {
        Self::Member(error)
    }
}

impl From<TransferError> for Refused {
    fn from(error: TransferError) -> Self {
        Self::Transfer(error)
    }
}

impl MemberAdminApi {
    fn group(&self, name: &str) -> Result<RaftGroup, Refused> {
        (self.find)(name).ok_or_else(|| Refused::NoGroup(name.to_owned()))
    }
}

fn deadline(headers: &MetadataMap) -> Result<Instant, Refused> {
    let time = match headers.get(headers::TIMEOUT) {
        None => TIME,
        Some(value) => {
            let time = value.to_str().ok().and_then(parse_timeout);
            time.ok_or(Refused::BadRequest("grpc-timeout cannot be read"))?.min(TIME_MAX)
        }
    };
    Ok(Instant::now() + time.saturating_sub(ANSWER_MARGIN.min(time / 4)))
}

fn given(address: &str) -> Result<&str, Refused> {
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(address),
        _ => Err(Refused::BadRequest("the Raft address is not host:port")),
    }
}

fn result(code: Code, message: impl ToString, changed: bool) -> Option<wire::AdminResult> {
    Some(wire::AdminResult { code: code as i32, message: message.to_string(), changed })
}

/// A refusal as a code: 50002 ask the leader, 42900 later, 42800 as the group is now never, 50400 unknown.
fn code_of(refused: &Refused) -> Code {
    let error = match refused {
        Refused::Member(error) => error,
        Refused::Transfer(TransferError::NotLeader { .. } | TransferError::Stopped) => {
            return Code::HaNotAvailable;
        }
        Refused::Transfer(TransferError::NoTarget(_)) => return Code::TooManyRequests,
        Refused::Transfer(TransferError::Deadline) => return Code::ProxyTimeout,
        Refused::NoGroup(_) => return Code::NotFound,
        Refused::BadRequest(_) => return Code::BadRequest,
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

fn answer(done: Done) -> Answer<wire::MemberResponse> {
    let (id, index) = match done {
        Ok((id, index)) => (id, index.0),
        Err(refused) => {
            let code = code_of(&refused);
            let (text, leader) = match refused {
                Refused::Member(error) => (error.to_string(), leader_of(error)),
                Refused::Transfer(error) => {
                    let leader = match &error {
                        TransferError::NotLeader { leader } => leader.clone(),
                        _ => None,
                    };
                    (error.to_string(), leader)
                }
                Refused::NoGroup(name) => (format!("no group {name:?} here"), None),
                Refused::BadRequest(text) => (text.to_owned(), None),
            };
            return Ok(Response::new(wire::MemberResponse {
                result: result(code, text, false),
                leader_address: leader.map(|leader| leader.api_address).unwrap_or_default(),
                ..wire::MemberResponse::default()
            }));
        }
    };
    let result = result(Code::Ok, "OK", true);
    Ok(Response::new(wire::MemberResponse { result, id, index, leader_address: String::new() }))
}

fn leader_of(error: MemberError) -> Option<crate::view::LeaderInfo> {
    match error {
        MemberError::NotLeader { leader } => leader,
        _ => None,
    }
}

#[tonic::async_trait]
impl MemberAdmin for MemberAdminApi {
    async fn list_members(
        &self,
        request: Request<wire::ListMembersRequest>,
    ) -> Answer<wire::ListMembersResponse> {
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

    async fn add_member(&self, request: Request<wire::AddMemberRequest>) -> Answer<wire::MemberResponse> {
        let until = deadline(request.metadata());
        let wire::AddMemberRequest { group, node, raft_address } = request.into_inner();
        let added = async {
            if node.is_empty() {
                return Err(Refused::BadRequest("the node has no name"));
            }
            let added = self.group(&group)?.add_learner(&node, given(&raft_address)?, until?).await?;
            Ok((added.id, added.index))
        };
        answer(added.await)
    }

    async fn promote_member(&self, request: Request<wire::MemberRequest>) -> Answer<wire::MemberResponse> {
        let until = deadline(request.metadata());
        let wire::MemberRequest { group, id } = request.into_inner();
        answer(async { Ok((id, self.group(&group)?.promote(id, until?).await?)) }.await)
    }

    async fn demote_member(&self, request: Request<wire::MemberRequest>) -> Answer<wire::MemberResponse> {
        let until = deadline(request.metadata());
        let wire::MemberRequest { group, id } = request.into_inner();
        answer(async { Ok((id, self.group(&group)?.demote(id, until?).await?)) }.await)
    }

    async fn remove_member(&self, request: Request<wire::MemberRequest>) -> Answer<wire::MemberResponse> {
        let until = deadline(request.metadata());
        let wire::MemberRequest { group, id } = request.into_inner();
        answer(async { Ok((id, self.group(&group)?.remove(id, until?).await?)) }.await)
    }

    async fn update_member_address(
        &self,
        request: Request<wire::UpdateMemberAddressRequest>,
    ) -> Answer<wire::MemberResponse> {
        let until = deadline(request.metadata());
        let wire::UpdateMemberAddressRequest { group, id, raft_address } = request.into_inner();
        let changed = async {
            let index = self.group(&group)?.update_address(id, given(&raft_address)?, until?).await?;
            Ok((id, index))
        };
        answer(changed.await)
    }

    async fn raise_feature_level(
        &self,
        request: Request<wire::RaiseFeatureLevelRequest>,
    ) -> Answer<wire::MemberResponse> {
        let until = deadline(request.metadata());
        let wire::RaiseFeatureLevelRequest { group, level } = request.into_inner();
        answer(async { Ok((0, self.group(&group)?.raise_feature_level(level, until?).await?)) }.await)
    }

    async fn accept_data_loss(&self, request: Request<wire::MemberRequest>) -> Answer<wire::MemberResponse> {
        let wire::MemberRequest { group, id } = request.into_inner();
        let accepted = async {
            let group = self.group(&group)?;
            if group.node_id() != id {
                return Err(Refused::BadRequest("this node is not the member that the request names"));
            }
            group.accept_data_loss().await?;
            Ok((id, LogIndex(0)))
        };
        answer(accepted.await)
    }

    async fn transfer_leader(&self, request: Request<wire::MemberRequest>) -> Answer<wire::MemberResponse> {
        let until = deadline(request.metadata());
        let wire::MemberRequest { group, id } = request.into_inner();
        let moved = async {
            let group = self.group(&group)?;
            group.transfer_leadership(Some(id).filter(|id| *id != 0), until?).await?;
            let leader = group.leadership().borrow().leader.as_ref().map_or(id, |leader| leader.id);
            Ok((leader, LogIndex(0)))
        };
        answer(moved.await)
    }
}
