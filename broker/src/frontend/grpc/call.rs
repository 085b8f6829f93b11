//! The state of one RPC: its context, and the status and metadata of its response.

use std::time::Instant;

use mq_protocol::{headers, names, v2};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response};

use super::language::Language;
use super::namespace::{Namespaced, Namespaces};
use crate::frontend::context;
use crate::model::{ClientInfo, ErrorCode, InvalidRequest, RequestContext, Resource, Result, resource};
use crate::service::metrics::Metrics;
use crate::service::validate;

pub(super) struct Call {
    pub cx: RequestContext,
    pub language: Language,
    pub namespaces: Namespaces,
    invalid_headers: Option<InvalidRequest>,
    response_headers: MetadataMap,
    /// The overall code of the response.
    code: i32,
    started: Instant,
}

impl Call {
    pub(super) fn new<T: Namespaced>(request: Request<T>, ignore_namespaces: bool) -> (Self, T) {
        let (cx, mut invalid_headers) = match context::parse(&request) {
            Ok(cx) => {
                let error = validate::context(&cx).err();
                (cx, error)
            }
            Err(error) => (RequestContext::new(ClientInfo::default(), None), Some(error)),
        };
        let mut namespaces = match ignore_namespaces {
            true => Namespaces::Ignored(String::new()),
            false => Namespaces::Header(namespace(request.metadata()).unwrap_or_else(|error| {
                invalid_headers.get_or_insert(error);
                String::new()
            })),
        };
        let (language, mut body) = (Language::detect(&cx.client), request.into_inner());
        namespaces.apply(&mut body);
        let (response_headers, started) = (MetadataMap::new(), Instant::now());
        (Self { cx, language, namespaces, invalid_headers, response_headers, code: 0, started }, body)
    }

    /// Returns the request's topic under the name that the client has for it.
    pub(super) fn as_requested(&self, topic: &Resource) -> Resource {
        match &self.namespaces {
            Namespaces::Header(_) => topic.clone(),
            Namespaces::Ignored(namespace) => resource(namespace, &topic.name),
        }
    }

    /// Sets a response header, unless the value is not ASCII.
    pub(super) fn set_header(&mut self, name: &'static str, value: &str) {
        if let Ok(value) = value.parse() {
            self.response_headers.insert(name, value);
        }
    }

    /// Runs the handler, unless the headers are invalid, which takes precedence over errors in the payload.
    pub(super) async fn run<T>(&self, handler: impl Future<Output = Result<T>>) -> Result<T> {
        self.check_headers()?;
        handler.await
    }

    pub(super) fn check_headers(&self) -> Result<()> {
        self.invalid_headers.clone().map_or(Ok(()), |error| Err(error.into()))
    }

    /// Encodes the status of a request or of one of its entries.
    pub(super) fn status<T>(&mut self, result: &Result<T>) -> v2::Status {
        let (code, message) = match result {
            Ok(_) => (ErrorCode::Ok, "OK".to_owned()),
            Err(error) => (self.language.known_code(error.code), error.message.clone()),
        };
        if let Err(error) = result {
            context::set_error_headers(&mut self.response_headers, error);
        }
        self.code = code as i32;
        v2::Status { code: self.code, message }
    }

    /// Encodes the status of a batch and those of its entries. The former is `MULTIPLE_RESULTS` if their codes differ.
    pub(super) fn batch_status<T>(
        &mut self,
        results: &Result<Vec<Result<T>>>,
    ) -> (v2::Status, Vec<v2::Status>) {
        let Ok(entries) = results else { return (self.status(results), Vec::new()) };
        let statuses: Vec<_> = entries.iter().map(|entry| self.status(entry)).collect();
        // The header applies to every failed entry.
        let mut reasons = entries.iter().filter_map(|entry| Some(entry.as_ref().err()?.reason));
        if reasons.next().is_some_and(|first| reasons.any(|reason| reason != first)) {
            self.response_headers.remove(headers::REASON);
        }
        let common = statuses.first().filter(|first| statuses.iter().all(|status| status.code == first.code));
        let mixed = || v2::Status {
            code: ErrorCode::MultipleResults as i32,
            message: "see the status of each entry".into(),
        };
        let status = common.cloned().unwrap_or_else(mixed);
        self.code = status.code;
        (status, statuses)
    }

    /// Records the RPC's metrics and builds the response.
    pub(super) fn finish<T>(self, metrics: &Metrics, rpc: &'static str, body: T) -> Response<T> {
        let long_polling = matches!(rpc, "ReceiveMessage" | "PullMessage");
        metrics.rpc(rpc, self.code, long_polling, self.started.elapsed());
        Response::from_parts(self.response_headers, body, tonic::Extensions::new())
    }
}

fn namespace(metadata: &MetadataMap) -> Result<String, InvalidRequest> {
    let Some(value) = metadata.get(headers::NAMESPACE) else { return Ok(String::new()) };
    let namespace = String::from_utf8_lossy(value.as_bytes());
    names::namespace(&namespace)?;
    Ok(namespace.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{BrokerError, Error};

    /// Returns the code and the reason header of a batch.
    fn batch(entries: &[Result<(), BrokerError>]) -> (i32, Option<String>) {
        let (mut call, ()) = Call::new(Request::new(()), false);
        let (status, _) =
            call.batch_status(&Ok(entries.iter().map(|entry| entry.clone().map_err(Error::from)).collect()));
        (status.code, context::header(&call.response_headers, headers::REASON).map(str::to_owned))
    }

    #[test]
    fn batch_has_the_code_and_the_reason_that_its_entries_share() {
        let [below, older, other] =
            [BrokerError::BelowFloor, BrokerError::OlderEpoch, BrokerError::NoQuorum].map(Err);
        assert_eq!(batch(&[Ok(()), Ok(())]), (20_000, None));
        assert_eq!(batch(&[below.clone(), below.clone()]), (50_400, Some("below-floor".into())));
        assert_eq!(batch(&[Ok(()), below.clone()]), (30_000, Some("below-floor".into())));
        assert_eq!(batch(&[below.clone(), older]), (50_400, None));
        assert_eq!(batch(&[below.clone(), other.clone()]), (30_000, None));
        assert_eq!(batch(&[other, below]), (30_000, None));
    }
}
