//! A group on loopback whose members can be partitioned, killed and restarted.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_runtime::clock::SystemClock;
use mq_runtime::random::Random;
use mq_store::fs::{FileSystem, OsFileSystem};
use mq_store::item::EncodedItem;
use mq_store::{LogIndex, LogOffset, Term};
use parking_lot::Mutex;

use super::durable_state::KeptState;
use super::map_state::{AppliedLog, MapState};
use super::options::Options;
use super::ports::free_ports;
use crate::apply::{MakeApply, RetentionFloor};
use crate::config::{Deps, GroupConfig, MemberConfig, Role};
use crate::error::{Fatal, ProposeError, StartError};
use crate::group::RaftGroup;
use crate::proposer::Proposed;
use crate::server::transport::Transport;
use crate::view::Leadership;

/// How long a wait lasts before it counts as a hang.
const DEADLINE: Duration = Duration::from_secs(90);
/// Limit of one proposal among several: the chosen leader may be cut off from its group.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// One member, running or not.
#[derive(Debug)]
pub struct Member {
    /// Its settings.
    pub config: GroupConfig,
    /// Its transport, while it runs.
    pub transport: Option<Arc<Transport>>,
    /// Its group, while it runs.
    pub group: Option<RaftGroup>,
    /// The entries applied since its last start.
    pub applied: AppliedLog,
    /// Its retention floor, while it runs.
    pub retention: Arc<Mutex<Option<RetentionFloor>>>,
    /// The fatal error that stopped it.
    pub fatal: Arc<Mutex<Option<Fatal>>>,
}

/// Members 1…n of one group.
#[derive(Debug)]
pub struct Cluster {
    /// Indexed by member id - 1.
    pub members: Vec<Member>,
    options: Options,
}

impl Cluster {
    /// Configures `n` members under `root`, each with its own port, without starting them.
    ///
    /// # Errors
    /// No port is free.
    pub async fn new(n: u64, root: PathBuf, options: Options) -> Result<Self, StartError> {
        let mut members = Vec::new();
        let mut transports = Vec::new();
        for id in 1..=n {
            let transport = Transport::bind(&format!("127.0.0.1:{}", free_ports::<1>()[0])).await?;
            members.push(MemberConfig {
                id,
                node: format!("b{id}"),
                raft_address: transport.local_addr().to_string(),
                api_address: format!("api-{id}"),
                client_address: format!("client-{id}"),
                role: Role::Data,
            });
            transports.push(transport);
        }
        let member = |(position, transport)| Member {
            config: GroupConfig {
                cluster: options.cluster.clone(),
                group: "g".into(),
                node_name: format!("b{}", position + 1),
                members: members.clone(),
                join: false,
                dir: root.join(format!("b{}", position + 1)).join("g"),
                segment_size: options.segment_size,
                frame_limit: options.frame_limit,
                timers: options.timers.clone(),
                limits: options.limits.clone(),
            },
            transport: Some(transport),
            group: None,
            applied: AppliedLog::default(),
            retention: Arc::default(),
            fatal: Arc::default(),
        };
        let members = transports.into_iter().enumerate().map(member).collect();
        Ok(Self { members, options })
    }

    /// Creates and starts `n` members, and waits for a ready leader.
    ///
    /// # Errors
    /// A member does not start.
    pub async fn started(n: u64, root: PathBuf, options: Options) -> Result<Self, StartError> {
        let mut cluster = Self::new(n, root, options).await?;
        for id in 1..=n {
            cluster.start(id).await?;
        }
        cluster.formed().await;
        Ok(cluster)
    }

    /// Creates and starts the data members 1 and 2 and the witness 3, and waits for a ready leader.
    ///
    /// # Errors
    /// A member does not start.
    pub async fn pair(root: PathBuf, options: Options) -> Result<Self, StartError> {
        let mut cluster = Self::new(3, root, options).await?;
        for id in 1..=3 {
            cluster.members[Self::position(id)].config.members[2].role = Role::Witness;
            cluster.start(id).await?;
        }
        cluster.formed().await;
        Ok(cluster)
    }

    /// Waits until the founding members, which have all just started, follow a ready leader.
    ///
    /// # Panics
    /// That takes more than 90 seconds.
    pub async fn formed(&self) {
        let running = |id| self.group(id).inner.cx.running();
        self.until("Raft runs", || (1..=self.members.len() as u64).all(|id| running(id).is_some())).await;
        // The first member may have asked for votes before the others ran, and would wait for its timer.
        let mut leadership = self.group(1).leadership();
        let elected = leadership.wait_for(|view| view.leader.is_some());
        let is_late = tokio::time::timeout(Duration::from_millis(100), elected).await.is_err();
        let mut term = 0;
        if is_late && self.members.len() > 1 {
            let raft = running(1).expect("Raft runs").raft.clone();
            raft.trigger().elect(false).await.expect("Raft runs");
            term = raft.with_raft_state(|state| state.vote_ref().leader_id.term).await.expect("Raft runs");
        }
        let follows = |view: &Leadership| view.term.0 >= term && view.leader.is_some();
        self.until("all know the leader", || self.views().iter().all(|(_, view)| follows(view))).await;
        self.leader().await;
    }

    async fn until(&self, description: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + DEADLINE;
        while !condition() {
            assert!(Instant::now() < deadline, "timed out waiting until {description}: {:?}", self.views());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Starts a node that waits to be added. Returns its number in this cluster, which is not its node id.
    ///
    /// # Errors
    /// The node fails to start.
    pub async fn joining(&mut self) -> Result<u64, StartError> {
        self.joining_as(Role::Data).await
    }

    /// Like [`Self::joining`], with a role.
    ///
    /// # Errors
    /// The node fails to start.
    pub async fn joining_as(&mut self, role: Role) -> Result<u64, StartError> {
        let number = self.members.len() as u64 + 1;
        let transport = Transport::bind(&format!("127.0.0.1:{}", free_ports::<1>()[0])).await?;
        let template = self.members[0].config.clone();
        let own = MemberConfig {
            id: 1,
            node: format!("b{number}"),
            raft_address: transport.local_addr().to_string(),
            api_address: format!("api-{number}"),
            client_address: format!("client-{number}"),
            role,
        };
        let root =
            template.dir.parent().and_then(std::path::Path::parent).unwrap_or(&template.dir).to_owned();
        let config = GroupConfig {
            node_name: own.node.clone(),
            members: vec![own],
            join: true,
            dir: root.join(format!("b{number}")).join("g"),
            ..template
        };
        self.members.push(Member {
            config,
            transport: Some(transport),
            group: None,
            applied: AppliedLog::default(),
            fatal: Arc::default(),
            retention: Arc::default(),
        });
        self.start(number).await?;
        Ok(number)
    }

    /// Returns the Raft address of a node.
    #[must_use]
    pub fn address(&self, number: u64) -> String {
        let config = &self.member(number).config;
        let own = config.members.iter().find(|member| member.node == config.node_name);
        own.map_or_else(String::new, |own| own.raft_address.clone())
    }

    /// Returns the id of a running node, or `number` if it is stopped.
    #[must_use]
    pub fn id_of(&self, number: u64) -> u64 {
        self.member(number).group.as_ref().map_or(number, RaftGroup::node_id)
    }

    fn position(id: u64) -> usize {
        usize::try_from(id - 1).unwrap_or(usize::MAX)
    }

    /// Returns member `id`.
    #[must_use]
    pub fn member(&self, id: u64) -> &Member {
        &self.members[Self::position(id)]
    }

    /// Returns the running group of member `id`.
    ///
    /// # Panics
    /// The member is not running.
    #[must_use]
    pub fn group(&self, id: u64) -> &RaftGroup {
        self.member(id).group.as_ref().expect("the member is running")
    }

    /// Starts member `id` with its directory and port.
    ///
    /// # Errors
    /// The group fails to start.
    pub async fn start(&mut self, id: u64) -> Result<(), StartError> {
        let position = Self::position(id);
        let fs = self.options.file_systems.get(position).cloned();
        let fs = fs.unwrap_or_else(|| Arc::new(OsFileSystem));
        let clock = self.options.clocks.get(position).cloned();
        let clock = clock.unwrap_or_else(|| Arc::new(SystemClock::new()));
        let leader_restore = self.options.leader_restore;
        let own_address = self.address(id);
        let member = &mut self.members[position];
        let transport = match member.transport.take() {
            Some(transport) => transport,
            None => rebind(&own_address).await?,
        };
        member.transport = Some(transport.clone());
        let applied = AppliedLog::default();
        member.applied = applied.clone();
        member.fatal = Arc::default();
        let fatal = member.fatal.clone();
        let deps = Deps {
            fs,
            clock,
            random: Random::from_os(),
            on_fatal: Arc::new(move |error| *fatal.lock() = Some(error)),
        };
        let (interval, retention) = (self.options.checkpoint_every, member.retention.clone());
        let make_apply: MakeApply = Arc::new(move |deps| {
            *retention.lock() = Some(deps.retention.clone());
            Ok(match interval {
                Some(interval) => Box::new(KeptState::open(deps, &applied, interval)?),
                None => Box::new(MapState::forgotten(&applied)),
            })
        });
        let group =
            RaftGroup::start_with(member.config.clone(), transport, deps, make_apply, leader_restore).await?;
        member.group = Some(group);
        Ok(())
    }

    /// Sets the file system that member `id` uses from its next start.
    pub fn set_file_system(&mut self, id: u64, fs: Arc<dyn FileSystem>) {
        let position = Self::position(id);
        let os_fs = || Arc::new(OsFileSystem) as Arc<dyn FileSystem>;
        while self.options.file_systems.len() <= position {
            self.options.file_systems.push(os_fs());
        }
        self.options.file_systems[position] = fs;
    }

    /// Simulates a process kill: connections break and the port closes.
    pub async fn kill(&mut self, id: u64) {
        let member = &mut self.members[Self::position(id)];
        if let Some(transport) = member.transport.take() {
            transport.stop_and_join(DEADLINE).await;
        }
        if let Some(group) = member.group.take() {
            group.kill().await;
        }
    }

    /// Shuts member `id` down gracefully.
    pub async fn shutdown(&mut self, id: u64) {
        let member = &mut self.members[Self::position(id)];
        if let Some(group) = member.group.take() {
            group.shutdown().await;
        }
        if let Some(transport) = member.transport.take() {
            transport.stop_and_join(DEADLINE).await;
        }
    }

    /// Stops all members, one after the other.
    pub async fn stop(&mut self) {
        for id in 1..=self.members.len() as u64 {
            self.kill(id).await;
        }
    }

    /// Partitions member `id` from all others in both directions.
    pub fn isolate(&self, id: u64) {
        for other in 1..=self.members.len() as u64 {
            if other != id {
                self.cut(id, other);
                self.cut(other, id);
            }
        }
    }

    /// Blocks messages from `from` to `to`.
    pub fn cut(&self, from: u64, to: u64) {
        if let Some(transport) = &self.member(from).transport {
            transport.faults().cut(self.id_of(to));
        }
    }

    /// Removes all link faults.
    pub fn heal(&self) {
        for member in &self.members {
            if let Some(transport) = &member.transport {
                transport.faults().heal();
            }
        }
    }

    /// Returns the leadership view of each running member.
    #[must_use]
    pub fn views(&self) -> Vec<(u64, Leadership)> {
        let running = self.members.iter().enumerate().filter_map(|(position, member)| {
            let group = member.group.as_ref()?;
            Some((position as u64 + 1, group.leadership().borrow().clone()))
        });
        running.collect()
    }

    /// Waits for a leader that is ready and newer than `term`.
    ///
    /// # Panics
    /// There is none within 90 seconds.
    pub async fn leader_after(&self, term: Term) -> (u64, Term) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let ready = self.views().into_iter().filter(|(_, view)| view.ready && view.term > term);
            if let Some((id, view)) = ready.max_by_key(|(_, view)| view.term.0) {
                return (id, view.term);
            }
            let fatal = || Vec::from_iter(self.members.iter().map(|member| member.fatal.lock().clone()));
            assert!(Instant::now() < deadline, "no leader: {:?}, fatal errors: {:?}", self.views(), fatal());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits for a leader that is ready.
    pub async fn leader(&self) -> (u64, Term) {
        self.leader_after(Term(0)).await
    }

    /// Proposes one item with `body` at member `id` for `term`.
    ///
    /// # Errors
    /// The proposal fails.
    pub async fn propose(&self, id: u64, term: Term, body: &[u8]) -> Result<Proposed, ProposeError> {
        self.propose_within(id, term, body, DEADLINE).await
    }

    /// Like [`Self::propose`], for a proposal that may never be committed.
    ///
    /// # Errors
    /// The proposal fails or is not acknowledged within `timeout`.
    pub async fn propose_within(
        &self,
        id: u64,
        term: Term,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Proposed, ProposeError> {
        let item = EncodedItem::new(1, 0, 1, &[body]);
        let deadline = Instant::now() + timeout;
        self.group(id).propose(term, vec![item], deadline).await
    }

    /// Proposes at the current leader until acknowledged. The body may be stored more than once.
    ///
    /// # Panics
    /// The proposal is not acknowledged within 90 seconds.
    pub async fn propose_anywhere(&self, body: &[u8]) -> Proposed {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let (id, term) = self.leader().await;
            match self.propose_within(id, term, body, ATTEMPT_TIMEOUT).await {
                Ok(proposed) => return proposed,
                Err(error) => assert!(Instant::now() < deadline, "not acknowledged: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Raises the retention floor of member `id`, as an applied command would.
    pub fn raise_floor(&self, id: u64, upto: u64, offset: u64) {
        if let Some(retention) = &*self.member(id).retention.lock() {
            retention.raise(LogIndex(upto), LogOffset(offset));
        }
    }

    /// Waits until every running data member has applied entry `index`.
    ///
    /// # Panics
    /// That takes more than 90 seconds.
    pub async fn applied(&self, index: u64) {
        let deadline = Instant::now() + DEADLINE;
        let running: Vec<_> =
            self.members.iter().filter(|m| m.group.is_some() && !m.config.is_witness()).collect();
        while !running.iter().all(|m| m.applied.applied().is_some_and(|id| id.index.0 >= index)) {
            let at: Vec<_> = running.iter().map(|m| m.applied.applied()).collect();
            assert!(Instant::now() < deadline, "entry {index} is not applied everywhere: {at:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns the logs of all running members.
    #[must_use]
    pub fn logs(&self) -> Vec<mq_store::commit_log::CommitLog> {
        self.members.iter().filter_map(|m| m.group.as_ref()?.log()).collect()
    }
}

/// Binds a port that the member has just released, retrying while it is still in use.
async fn rebind(address: &str) -> Result<Arc<Transport>, StartError> {
    let mut attempts = 0;
    loop {
        match Transport::bind(address).await {
            Ok(transport) => return Ok(transport),
            Err(error) if attempts == 100 => return Err(error),
            Err(_) => attempts += 1,
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
