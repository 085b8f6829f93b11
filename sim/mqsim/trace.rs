//! Prints the log of all nodes without influencing the run.

use std::fmt::{Debug, Write as _};

use mq_sim::Process;
use tracing::field::Field;
use tracing::subscriber::NoSubscriber;
use tracing::{Event, Metadata, Subscriber, span};
use tracing_subscriber::filter::Targets;

/// The standard subscriber would create hash maps, which changes the random numbers of the calling thread.
struct Printer(Targets);

pub fn install(filter: Targets) {
    tracing::subscriber::set_global_default(Printer(filter)).expect("the first subscriber");
}

/// Returns the simulated time and the calling node.
pub fn prefix() -> String {
    let host = Process::current().host();
    let node = crate::node::number(host).map(crate::node::name).or_else(|| crate::broker::server_name(host));
    let node = node.as_deref().unwrap_or("--");
    format!("{:.6} {node}", mq_sim::progress().time.as_secs_f64())
}

impl Subscriber for Printer {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && self.0.would_enable(metadata.target(), metadata.level())
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = format!("{} {} {}:", prefix(), event.metadata().level(), event.metadata().target());
        event.record(&mut |field: &Field, value: &dyn Debug| {
            match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            }
            .ok();
        });
        crate::print_line(&line);
    }

    fn new_span(&self, attributes: &span::Attributes<'_>) -> span::Id {
        NoSubscriber::new().new_span(attributes)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
