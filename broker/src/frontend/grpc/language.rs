//! The clients that need responses of their own.

use crate::model::{ClientInfo, ErrorCode as Code};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Language {
    /// Supports only a list of backoff delays.
    Python,
    /// Supports only exponential backoff, and one address.
    Node,
    /// Version 5.0.0 of the crate panics on unknown codes and never refreshes its routes.
    Rust500,
    /// Fails over to the next address of a route.
    Java,
    /// Its simple consumer treats every response to an ack as success.
    Go,
    /// Supports one address, and discards the receipt handle that a change of the invisible duration returns.
    DotNet,
    /// RaftMQ's own Rust client.
    Native,
    Other,
}

impl Language {
    pub(super) fn detect(client: &ClientInfo) -> Self {
        match client.language.as_str() {
            "PYTHON" => Self::Python,
            // The Node.js client sends HTTP in this header.
            "HTTP" | "NODE_JS" => Self::Node,
            "RUST" if client.version == "5.0.0" => Self::Rust500,
            "RUST" if client.is_native() => Self::Native,
            "DOTNET" => Self::DotNet,
            "JAVA" => Self::Java,
            "GO" => Self::Go,
            _ => Self::Other,
        }
    }

    /// Replaces a code that the client does not know with the general code of its class.
    pub(super) fn known_code(self, code: Code) -> Code {
        match code {
            _ if self != Self::Rust500 => code,
            Code::MessageBodyEmpty
            | Code::IllegalOffset
            | Code::IllegalLiteTopic
            | Code::InvalidClientProperties => Code::BadRequest,
            Code::OffsetNotFound => Code::NotFound,
            Code::LiteTopicQuotaExceeded | Code::LiteSubscriptionQuotaExceeded => Code::TooManyRequests,
            _ => code,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_rust_client_gets_codes_that_it_knows() {
        for (code, known) in [(41_302, 40_000), (40_404, 40_400), (42_902, 42_900), (41_301, 41_301)] {
            let code = Code::try_from(code).expect("defined code");
            assert_eq!(
                (Language::Rust500.known_code(code) as i32, Language::Java.known_code(code)),
                (known, code)
            );
        }
    }
}
