//! Builds test histories from sequential operations of one millisecond each.

use super::{Anomaly, check};
use crate::history::History;
use crate::history::record::{
    Ack, Cause, Delivery, Header, Kind, Operation, Phase, Place, Process, Receive, Record, Role, SCHEMA, Send,
};

/// A history builder. Every operation gets a new process number.
pub(crate) struct Script {
    history: History,
    time: u64,
    process: u64,
    drained: bool,
}

/// An operation that has been invoked but not completed.
#[derive(Clone, Copy)]
pub(crate) struct Open(u64);

/// Returns the names of all anomalies, in order.
pub(crate) fn names(script: &Script) -> Vec<&'static str> {
    script.findings().into_iter().map(|finding| finding.name).collect()
}

impl Script {
    pub(crate) fn new(groups: &[&str]) -> Self {
        let header = Header {
            schema: SCHEMA,
            run: "r".into(),
            seed: 1,
            workload: "queue".into(),
            faults: Vec::new(),
            topology: "ns3-b3".into(),
            groups: groups.iter().map(ToString::to_string).collect(),
            scanners: Vec::new(),
            planned_sends: 0,
            build: String::new(),
            command: String::new(),
        };
        let history = History { header, records: Vec::new(), footer: None };
        Self { history, time: 0, process: 0, drained: true }
    }

    pub(crate) fn findings(&self) -> Vec<Anomaly> {
        let mut history = self.history.clone();
        if self.drained {
            let (i, t) = (history.records.len() as u64, self.time);
            let call = Operation::Phase(Phase { name: "drained".into() });
            let p = Process::Role(Role::Harness);
            history.records.push(Record { i, t, w: 0, p, ty: Kind::Info, call, n: vec![], err: None });
        }
        check(&history).expect("a script keeps the rules").findings
    }

    pub(crate) fn history(&self) -> History {
        self.history.clone()
    }

    pub(crate) fn add(&mut self, p: Process, ty: Kind, call: Operation) {
        self.time += 500_000;
        let code = match call {
            Operation::Ack(_) => "40013",
            _ => "50002",
        };
        let err = (ty == Kind::Fail).then(|| Cause { code: code.into(), msg: String::new() });
        let i = self.history.records.len() as u64;
        self.history.records.push(Record { i, t: self.time, w: 0, p, ty, call, n: vec![], err });
    }

    pub(crate) fn remark(&mut self, role: Role, call: Operation) -> &mut Self {
        self.add(Process::Role(role), Kind::Info, call);
        self
    }

    fn begin(&mut self, call: Operation) -> Open {
        self.process += 1;
        self.add(Process::Worker(self.process), Kind::Invoke, call);
        Open(self.process)
    }

    fn completed(&mut self, begin: Operation, ty: Kind, end: Operation) -> &mut Self {
        let Open(process) = self.begin(begin);
        self.add(Process::Worker(process), ty, end);
        self
    }

    pub(crate) fn pause_ms(&mut self, ms: u64) -> &mut Self {
        self.time += ms * 1_000_000;
        self
    }

    pub(crate) fn not_drained(&mut self) -> &mut Self {
        self.drained = false;
        self
    }

    pub(crate) fn begin_send(&mut self, mid: &str) -> Open {
        self.begin(send(mid, None))
    }

    pub(crate) fn end_send(&mut self, Open(process): Open, mid: &str, queue: u32, offset: u64) -> &mut Self {
        let place = Place { queue: Some(queue), offset };
        self.add(Process::Worker(process), Kind::Ok, send(mid, Some(place)));
        self
    }

    pub(crate) fn sent(&mut self, mid: &str, queue: u32, offset: u64) -> &mut Self {
        self.completed(send(mid, None), Kind::Ok, send(mid, Some(Place { queue: Some(queue), offset })))
    }

    pub(crate) fn sent_somewhere(&mut self, mid: &str, offset: u64) -> &mut Self {
        self.completed(send(mid, None), Kind::Ok, send(mid, Some(Place { queue: None, offset })))
    }

    pub(crate) fn send_failed(&mut self, mid: &str) -> &mut Self {
        self.completed(send(mid, None), Kind::Fail, send(mid, None))
    }

    pub(crate) fn send_unknown(&mut self, mid: &str) -> &mut Self {
        self.completed(send(mid, None), Kind::Info, send(mid, None))
    }

    pub(crate) fn begin_receive(&mut self, group: &str) -> Open {
        self.begin(receive(group, Vec::new()))
    }

    pub(crate) fn end_receive(
        &mut self,
        Open(process): Open,
        group: &str,
        mid: &str,
        queue: u32,
        offset: u64,
        attempt: u32,
    ) -> &mut Self {
        let message = Delivery { mid: mid.into(), queue, offset, attempt, intact: true };
        self.add(Process::Worker(process), Kind::Ok, receive(group, vec![message]));
        self
    }

    pub(crate) fn delivered(
        &mut self,
        group: &str,
        mid: &str,
        queue: u32,
        offset: u64,
        attempt: u32,
    ) -> &mut Self {
        let open = self.begin_receive(group);
        self.end_receive(open, group, mid, queue, offset, attempt)
    }

    /// Corrupts the body of the last delivery.
    pub(crate) fn broken_body(&mut self) -> &mut Self {
        if let Some(Record { call: Operation::Receive(receive), .. }) = self.history.records.last_mut() {
            receive.messages[0].intact = false;
        }
        self
    }

    pub(crate) fn receive_unknown(&mut self, group: &str) -> &mut Self {
        self.completed(receive(group, Vec::new()), Kind::Info, receive(group, Vec::new()))
    }

    /// Adds an empty receive that was truncated by a leader failure.
    pub(crate) fn receive_cut(&mut self, group: &str) -> &mut Self {
        let invisible_ms = 10_000;
        let end = Operation::Receive(Receive {
            group: group.into(),
            invisible_ms,
            messages: Vec::new(),
            cut: true,
        });
        self.completed(receive(group, Vec::new()), Kind::Ok, end)
    }

    pub(crate) fn acked(&mut self, group: &str, mid: &str) -> &mut Self {
        self.completed(ack(group, mid), Kind::Ok, ack(group, mid))
    }

    pub(crate) fn ack_failed(&mut self, group: &str, mid: &str) -> &mut Self {
        self.completed(ack(group, mid), Kind::Fail, ack(group, mid))
    }

    pub(crate) fn ack_unknown(&mut self, group: &str, mid: &str) -> &mut Self {
        self.completed(ack(group, mid), Kind::Info, ack(group, mid))
    }
}

fn send(mid: &str, place: Option<Place>) -> Operation {
    Operation::Send(Send { mid: mid.into(), place })
}

fn receive(group: &str, messages: Vec<Delivery>) -> Operation {
    Operation::Receive(Receive { group: group.into(), invisible_ms: 10_000, messages, cut: false })
}

fn ack(group: &str, mid: &str) -> Operation {
    Operation::Ack(Ack { group: group.into(), mid: mid.into(), attempt: 1 })
}
