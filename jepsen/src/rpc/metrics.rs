//! Reads a broker's metrics.

use anyhow::Context;
use mq_protocol::cluster::GetConfigRequest;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Connector, REQUEST_TIMEOUT};

const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// Returns the metrics of the broker whose API port is at `address`.
pub(crate) async fn scrape(admin: &Connector, address: &str) -> anyhow::Result<String> {
    let scrape = async {
        let channel = admin.connect(address).await?;
        let config = BrokerAdminClient::new(channel).get_config(GetConfigRequest {}).await?.into_inner();
        let config: toml::Table = toml::from_str(&config.toml)?;
        let listen = config.get("metrics_listen").and_then(toml::Value::as_str);
        let (_, port) = listen.and_then(|listen| listen.rsplit_once(':')).context("no metrics_listen")?;
        let (host, _) = address.rsplit_once(':').context("the address has no port")?;
        let mut stream = admin.stream(&format!("{host}:{port}")).await?;
        // HTTP/1.0 has no chunks, and the response ends with the connection.
        stream.write_all(format!("GET /metrics HTTP/1.0\r\n{}\r\n", admin.http_headers()).as_bytes()).await?;
        stream.flush().await?;
        let mut text = String::new();
        stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut text).await?;
        let status = text.lines().next().unwrap_or_default();
        anyhow::ensure!(status.split(' ').nth(1) == Some("200"), "the response is `{status}`");
        Ok(text)
    };
    tokio::time::timeout(REQUEST_TIMEOUT, scrape).await.context("no metrics in time")?
}

/// Returns the first sample of an integer metric that has all of `labels`.
pub(crate) fn sample(text: &str, metric: &str, labels: &[(&str, &str)]) -> Option<u64> {
    text.lines().find_map(|line| {
        let (found, value) = line.strip_prefix(metric)?.strip_prefix('{')?.split_once("} ")?;
        let has = |(name, value): &(&str, &str)| {
            found.split(',').any(|label| label == format!("{name}=\"{value}\""))
        };
        labels.iter().all(has).then(|| value.parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use super::sample;

    #[test]
    fn a_sample_matches_whole_names_and_labels() {
        let text = "m_total{group=\"a\"} 1\nm{consumer_group=\"a\",group=\"b\"} 2\nm{group=\"a\"} 3\n";
        assert_eq!(sample(text, "m", &[("group", "a")]), Some(3));
        assert_eq!(sample(text, "m", &[("group", "c")]), None);
    }
}
