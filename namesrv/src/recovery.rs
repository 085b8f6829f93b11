//! The `force-recover` command.

use std::error::Error;
use std::sync::Arc;

use mq_raft::recovery::command::ForceRecover;
use mq_store::Backend;

use crate::config::Config;
use crate::name_state::NameState;
use crate::state_machine;

const CONSEQUENCES: &str = "Users, access rules and key-value settings return to their state at that time, so repeat \
                            later revocations. Routes are not lost: the brokers report them again.";

/// Makes this stopped name server the only one. Without `confirmed`, only prints what may be lost.
///
/// # Errors
/// See [`ForceRecover::run`].
pub fn force_recover(config: &Config, confirmed: bool) -> Result<(), Box<dyn Error>> {
    let make_apply = make_apply(config);
    let (data, tls, groups) = (&config.data, &config.node_tls, vec![config.group()]);
    ForceRecover { data, tls, groups, make_apply, consequences: CONSEQUENCES, confirmed }.run()
}

/// Opens the state outside a running name server.
pub(crate) fn make_apply(config: &Config) -> mq_raft::MakeApply {
    let log_bytes_max = config.log.bytes_max;
    Arc::new(move |deps| {
        Ok(Box::new(state_machine::open(deps, Backend::Rocks, NameState::default(), log_bytes_max)?))
    })
}
