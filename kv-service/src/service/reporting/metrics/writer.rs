//! Writes metrics in the OpenMetrics text format, which Prometheus reads.

use std::fmt;
use std::time::Duration;

use kv_client::internal::escape::printable;
use prometheus_client::encoding::{DescriptorEncoder, EncodeCounterValue, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use raft_core::metrics::{Durations, Histogram};

/// Encodes metrics sequentially, appending `_total` to counter names.
pub(super) struct Writer<'a>(pub(super) DescriptorEncoder<'a>);

impl Writer<'_> {
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Into<GaugeValue>) -> fmt::Result {
        self.0.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value.into().0)
    }

    /// Writes several gauges with the same name. Each has its own value for the label.
    pub(super) fn gauges<V: Into<GaugeValue>>(
        &mut self,
        (name, label): (&str, &str),
        help: &str,
        values: impl IntoIterator<Item = (impl AsRef<str>, V)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (value, number) in values {
            // Sanitize the control characters that the format cannot escape. The encoder handles newlines, quotes and
            // backslashes.
            let lines: Vec<_> = value.as_ref().split('\n').map(printable).collect();
            metric.encode_family(&[(label, lines.join("\n"))])?.encode_gauge(&number.into().0)?;
        }
        Ok(())
    }

    /// Writes an info metric: a gauge of 1 for each label set.
    pub(super) fn info<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: impl IntoIterator<Item = [(&'a str, &'a str); N]>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        labels.into_iter().try_for_each(|labels| metric.encode_family(&labels)?.encode_gauge(&1.0))
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: impl EncodeCounterValue) -> fmt::Result {
        encode_counter(&mut self.0.encode_descriptor(name, help, None, MetricType::Counter)?, value)
    }

    /// Writes several counters with the same name. Each has its own labels.
    pub(super) fn counters<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = ([(&'a str, &'a str); N], u64)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, value) in values {
            encode_counter(&mut metric.encode_family(&labels)?, value)?;
        }
        Ok(())
    }

    /// Writes the distribution of durations, in seconds.
    pub(super) fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        encode_histogram(&mut metric, &histogram.read())
    }

    /// Writes several histograms with the same name. Each has its own labels.
    pub(super) fn histograms<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = ([(&'a str, &'a str); N], &'a Histogram)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (labels, histogram) in values {
            encode_histogram(&mut metric.encode_family(&labels)?, &histogram.read())?;
        }
        Ok(())
    }
}

/// Converts OpenMetrics to the older Prometheus text format, in which a counter's `HELP` and `TYPE` lines include the
/// `_total` suffix. Also strips `.0` from whole numbers to match etcd, because scripts parse them as integers.
///
/// prometheus-client's encoder for this format writes small bucket bounds with an exponent, which would rename their
/// series.
pub(super) fn to_prometheus_text(open_metrics: &str) -> String {
    let mut page = String::with_capacity(open_metrics.len());
    let mut lines = open_metrics.lines().filter(|line| *line != "# EOF");
    while let Some(line) = lines.next() {
        let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) else {
            page.extend([line.strip_suffix(".0").unwrap_or(line), "\n"]);
            continue;
        };
        let (_, kind) =
            lines.next().and_then(|line| line.rsplit_once(' ')).expect("the type follows the help");
        let suffix = if kind == "counter" { "_total" } else { "" };
        page.extend(["# HELP ", name, suffix, " ", help, "\n# TYPE ", name, suffix, " ", kind, "\n"]);
    }
    page
}

fn encode_counter(metric: &mut MetricEncoder<'_>, value: impl EncodeCounterValue) -> fmt::Result {
    metric.encode_counter::<NoLabelSet, _, f64>(&value, None)
}

fn encode_histogram(metric: &mut MetricEncoder<'_>, durations: &Durations) -> fmt::Result {
    let seconds = |bound: Option<Duration>| bound.map_or(f64::INFINITY, |bound| bound.as_secs_f64());
    let buckets: Vec<_> = durations.buckets().map(|(bound, count)| (seconds(bound), count)).collect();
    metric.encode_histogram::<NoLabelSet>(durations.total.as_secs_f64(), durations.count(), &buckets, None)
}

#[derive(Clone, Copy, Debug)]
pub(super) struct GaugeValue(f64);

impl From<u64> for GaugeValue {
    fn from(value: u64) -> Self {
        Self(value as f64)
    }
}

impl From<bool> for GaugeValue {
    fn from(value: bool) -> Self {
        Self(f64::from(u8::from(value)))
    }
}

impl From<Duration> for GaugeValue {
    fn from(value: Duration) -> Self {
        Self(value.as_secs_f64())
    }
}
