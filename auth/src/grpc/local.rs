//! Applies the rule of an RPC to a request that reaches the service without gRPC, as those of the web console do.

use super::rules::{self, Namespace, Needs};
use crate::{AuditedChange, Caller, Class, Denial, Guard, Requirement};

impl Guard {
    /// Decides on `request` as if it had been sent to the RPC at `path`, and records a denial. For an administrative
    /// change, returns its entry in the audit log.
    pub fn authorize_rpc(
        &self,
        caller: &Caller,
        path: &str,
        request: &impl prost::Message,
    ) -> Result<Option<AuditedChange>, Denial> {
        let (rule, (requirement, details)) = (rules::of(path), inspect(path, request));
        self.authorize(caller, rule.name, &requirement)?;
        Ok((rule.class == Class::Change).then(|| AuditedChange::new(caller.clone(), rule.name, details)))
    }

    /// Like [`Self::authorize_rpc`] without a record, for choosing what to offer.
    pub fn permits_rpc(&self, caller: &Caller, path: &str, request: &impl prost::Message) -> bool {
        self.permits(caller, &inspect(path, request).0)
    }
}

fn inspect(path: &str, request: &impl prost::Message) -> (Requirement, String) {
    match &rules::of(path).needs {
        Needs::Fixed(requirement) => (requirement.clone(), String::new()),
        Needs::Inspected(_, inspect) => inspect(request.encode_to_vec().into(), Namespace::Header(""))
            .unwrap_or((Requirement::SUPER, String::new())),
    }
}
