//! Metric families, and their encoding in the Prometheus text and OpenMetrics formats.

use std::fmt;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::registry::Registry;

use crate::metrics::{BUCKETS, Histogram, Sizes, bound};

/// Metric families, in output order.
#[derive(Debug, Default)]
pub struct Families(pub Vec<Family>);

/// A metric family: all series that share a name.
#[derive(Debug)]
pub struct Family {
    /// The full metric name, including the `_total` of a counter or the `_info` of an info metric.
    pub name: &'static str,
    pub kind: MetricType,
    /// The label names, which all series of the family share.
    pub labels: Vec<&'static str>,
    /// The help text: what the metric means, and what to do when it is high.
    pub help: &'static str,
    /// The label values and the value of each series.
    pub series: Vec<(Vec<String>, Value)>,
}

/// The value of a series.
#[derive(Clone, Copy, Debug)]
pub enum Value {
    Integer(u64),
    /// A floating-point number.
    Float(f64),
    /// A histogram: the bucket counts, the sum, and a function that returns the upper bound of each
    /// bucket except the last.
    Histogram([u64; BUCKETS + 1], f64, fn(usize) -> f64),
}

/// The response to a scrape.
#[derive(Debug, PartialEq, Eq)]
pub struct Scrape {
    /// The HTTP content type.
    pub content_type: &'static str,
    pub text: String,
}

impl Families {
    /// Adds an empty family with the type, labels and help from its row in `families.md`.
    pub(super) fn add(&mut self, name: &'static str) -> &mut Family {
        let row = DOCUMENT.lines().find_map(|line| {
            line.strip_prefix("| `")?.strip_prefix(name)?.strip_prefix("` | ")?.strip_suffix(" |")
        });
        let mut cells = row.expect("every metric must be in families.md").splitn(3, " | ");
        let mut cell = || cells.next().expect("families.md rows must have four cells");
        let kind = match cell() {
            "counter" => MetricType::Counter,
            "histogram" => MetricType::Histogram,
            "info" => MetricType::Info,
            "gauge" => MetricType::Gauge,
            other => panic!("families.md gives {name} the unknown type {other}"),
        };
        let labels = cell().split(", ").map(|label| label.trim_matches('`'));
        let labels = labels.filter(|label| !label.is_empty()).collect();
        self.0.push(Family { name, kind, labels, help: cell(), series: Vec::new() });
        self.0.last_mut().expect("the metric family list cannot be empty after a push")
    }

    /// Adds a family that has one series without labels.
    pub(super) fn set(&mut self, name: &'static str, value: impl Into<Value>) {
        self.add(name).set([], value);
    }

    /// Like `set`, for a value that may be unknown. With `None`, the family has no series.
    pub(super) fn set_known(&mut self, name: &'static str, value: Option<impl Into<Value>>) {
        let family = self.add(name);
        if let Some(value) = value {
            family.set([], value);
        }
    }

    /// Renders the metrics in the format that the scraper's `Accept` header requests: OpenMetrics
    /// 1.0.0, or else the Prometheus text format 0.0.4.
    pub fn render(self, accept: Option<&str>) -> Scrape {
        let is_open = accept.is_some_and(|accept| accept.contains("application/openmetrics-text"));
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        let written = if is_open {
            text::encode(&mut text, &registry)
        } else {
            prometheus_text::encode(&mut text, &registry)
        };
        written.expect("writing to memory does not fail");
        let kind = if is_open { OPEN_METRICS } else { prometheus_text::CONTENT_TYPE };
        Scrape { content_type: kind, text }
    }
}

impl Family {
    /// Adds a series with these label values.
    pub(super) fn set<const N: usize>(
        &mut self,
        labels: [&str; N],
        value: impl Into<Value>,
    ) -> &mut Family {
        assert_eq!(N, self.labels.len(), "wrong number of labels for {}", self.name);
        self.series.push((labels.map(str::to_owned).to_vec(), value.into()));
        self
    }

    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        // Strip `_total` and `_info` from the name, because the encoder appends them itself.
        let name = match self.kind {
            MetricType::Counter => self.name.strip_suffix("_total"),
            MetricType::Info => self.name.strip_suffix("_info"),
            _ => None,
        };
        let name = name.unwrap_or(self.name);
        let mut encoder = encoder.encode_descriptor(name, self.help, None, self.kind)?;
        for (values, value) in &self.series {
            let values = values.iter().map(String::as_str);
            let labels: Vec<(&str, &str)> = self.labels.iter().copied().zip(values).collect();
            match self.kind {
                MetricType::Info => encoder.encode_info(&labels)?,
                kind => value.encode(kind, &mut encoder.encode_family(&labels)?)?,
            }
        }
        Ok(())
    }
}

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|family| family.encode(&mut encoder))
    }
}

impl Value {
    /// Creates a histogram of durations.
    pub(super) fn times(counts: [u64; BUCKETS + 1], sum: Duration) -> Value {
        Value::Histogram(counts, sum.as_secs_f64(), |index| bound(index).as_secs_f64())
    }

    fn encode(&self, kind: MetricType, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        const NO_EXEMPLAR: Option<&Exemplar<NoLabelSet, f64>> = None;
        match (self, kind) {
            (Value::Integer(number), MetricType::Counter) => {
                encoder.encode_counter(number, NO_EXEMPLAR)
            }
            (Value::Float(number), MetricType::Counter) => {
                encoder.encode_counter(number, NO_EXEMPLAR)
            }
            (Value::Integer(number), _) => encoder.encode_gauge(number),
            (Value::Float(number), _) => encoder.encode_gauge(number),
            (Value::Histogram(counts, sum, bound), _) => {
                let bounds = (0..BUCKETS).map(bound).chain([f64::INFINITY]);
                let buckets: Vec<(f64, u64)> = bounds.zip(*counts).collect();
                encoder.encode_histogram::<NoLabelSet>(*sum, counts.iter().sum(), &buckets, None)
            }
        }
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Value {
        Value::Integer(number)
    }
}

impl From<usize> for Value {
    fn from(number: usize) -> Value {
        Value::Integer(number as u64)
    }
}

impl From<bool> for Value {
    fn from(holds: bool) -> Value {
        Value::Integer(holds.into())
    }
}

impl From<f64> for Value {
    fn from(number: f64) -> Value {
        Value::Float(number)
    }
}

impl From<Duration> for Value {
    fn from(time: Duration) -> Value {
        Value::Float(time.as_secs_f64())
    }
}

impl From<&Histogram> for Value {
    fn from(times: &Histogram) -> Value {
        Value::times(times.counts(), times.sum())
    }
}

impl From<&Sizes> for Value {
    fn from(sizes: &Sizes) -> Value {
        Value::Histogram(sizes.counts(), sizes.total() as f64, |index| (1_u64 << index) as f64)
    }
}

/// The table whose rows define the type, labels and help of each family.
pub(super) const DOCUMENT: &str = include_str!("families.md");
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
