//! The process's Prometheus metrics and readiness checks.
//!
//! Components register closures that read their own state at each scrape, so no gauge goes stale.
//! Only histograms are recorded as things happen, and only after [`enable`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{self, exponential_buckets};
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;
type Source = dyn Fn(&mut Samples) + Send + Sync;
type Check = dyn Fn() -> Result<(), String> + Send + Sync;

static ENABLED: AtomicBool = AtomicBool::new(false);
static SOURCES: Mutex<Vec<Weak<Source>>> = Mutex::new(Vec::new());
static CHECKS: Mutex<Vec<Weak<Check>>> = Mutex::new(Vec::new());
static HISTOGRAMS: Mutex<Vec<&'static Histogram>> = Mutex::new(Vec::new());

/// Starts recording histograms.
pub fn enable() {
    ENABLED.store(true, Ordering::Relaxed);
}

/// The start of a measurement; `None` if histograms are not recorded.
#[must_use]
pub fn start_timer() -> Option<Instant> {
    ENABLED.load(Ordering::Relaxed).then(Instant::now)
}

/// Keeps a source or a check registered until it is dropped.
#[must_use]
pub struct Registration {
    _closure: Box<dyn Send + Sync>,
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Registration")
    }
}

fn register<T: ?Sized + Send + Sync + 'static>(
    list: &Mutex<Vec<Weak<T>>>,
    closure: Arc<T>,
) -> Registration {
    let mut list = list.lock();
    list.retain(|it| it.strong_count() > 0);
    list.push(Arc::downgrade(&closure));
    Registration {
        _closure: Box::new(closure),
    }
}

fn registered<T: ?Sized>(list: &Mutex<Vec<Weak<T>>>) -> Vec<Arc<T>> {
    list.lock().iter().filter_map(Weak::upgrade).collect()
}

/// Registers a closure that reports samples at each scrape. It may block.
pub fn source(collect: impl Fn(&mut Samples) + Send + Sync + 'static) -> Registration {
    register::<Source>(&SOURCES, Arc::new(collect))
}

/// Registers a condition for `/readyz`. It may block.
pub fn readiness(check: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> Registration {
    register::<Check>(&CHECKS, Arc::new(check))
}

/// Runs the readiness checks. It blocks.
///
/// # Errors
/// Why the process is not ready.
pub fn check_ready() -> Result<(), String> {
    let checks = registered(&CHECKS);
    if checks.is_empty() {
        return Err("starting".to_owned());
    }
    checks.iter().try_for_each(|check| check())
}

/// All metrics in Prometheus' text format. It blocks.
#[must_use]
pub fn render() -> String {
    let mut samples = Samples::default();
    for source in registered(&SOURCES) {
        source(&mut samples);
    }
    let mut registry = Registry::with_prefix("mete");
    registry.register_collector(Box::new(samples));
    let histograms = HISTOGRAMS.lock().clone();
    for histogram in histograms {
        registry.register(histogram.name, histogram.help, histogram.series().clone());
    }
    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
    text
}

/// The gauges and counters of one scrape. Samples with the same name and labels add up.
#[derive(Clone, Debug, Default)]
pub struct Samples(BTreeMap<String, Metric>);

#[derive(Clone, Debug)]
struct Metric {
    help: &'static str,
    kind: MetricType,
    series: BTreeMap<Labels, f64>,
}

impl Samples {
    /// Reports `mete_NAME`.
    pub fn gauge(
        &mut self,
        name: &str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        value: f64,
    ) {
        *self
            .series(name, help, MetricType::Gauge)
            .entry(owned(labels))
            .or_default() += value;
    }

    /// Reports `mete_NAME_total`.
    pub fn counter(
        &mut self,
        name: &str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        value: f64,
    ) {
        *self
            .series(name, help, MetricType::Counter)
            .entry(owned(labels))
            .or_default() += value;
    }

    /// Takes over the metrics of `other`, which replace those of the same name.
    pub fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    fn series(
        &mut self,
        name: &str,
        help: &'static str,
        kind: MetricType,
    ) -> &mut BTreeMap<Labels, f64> {
        let series = BTreeMap::new();
        &mut self
            .0
            .entry(name.to_owned())
            .or_insert(Metric { help, kind, series })
            .series
    }
}

fn owned(labels: &[(&'static str, &str)]) -> Labels {
    labels
        .iter()
        .map(|(key, value)| (*key, (*value).to_owned()))
        .collect()
}

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, metric) in &self.0 {
            let write = |encoder: &mut MetricEncoder<'_>, value: &f64| {
                if matches!(metric.kind, MetricType::Counter) {
                    encoder.encode_counter::<NoLabelSet, _, f64>(value, None)
                } else {
                    encoder.encode_gauge(value)
                }
            };
            let mut encoder = encoder.encode_descriptor(name, metric.help, None, metric.kind)?;
            for (labels, value) in &metric.series {
                if labels.is_empty() {
                    write(&mut encoder, value)?;
                } else {
                    write(&mut encoder.encode_family(labels)?, value)?;
                }
            }
        }
        Ok(())
    }
}

/// A histogram of durations. It is exported from its first observation on.
#[derive(Debug)]
pub struct Histogram {
    name: &'static str,
    help: &'static str,
    buckets: fn() -> histogram::Histogram,
    series: OnceLock<Family<Labels, histogram::Histogram>>,
}

impl Histogram {
    /// For operations: buckets from 0.25 ms to 8 s.
    #[must_use]
    pub const fn latency(name: &'static str, help: &'static str) -> Self {
        let buckets = || histogram::Histogram::new(exponential_buckets(0.000_25, 2.0, 16));
        Self {
            name,
            help,
            buckets,
            series: OnceLock::new(),
        }
    }

    /// For queues: buckets from 0.25 s to three days.
    #[must_use]
    pub const fn waiting(name: &'static str, help: &'static str) -> Self {
        let buckets = || histogram::Histogram::new(exponential_buckets(0.25, 4.0, 11));
        Self {
            name,
            help,
            buckets,
            series: OnceLock::new(),
        }
    }

    /// Records a duration.
    pub fn observe(&'static self, labels: &[(&'static str, &str)], duration: Duration) {
        if ENABLED.load(Ordering::Relaxed) {
            self.series()
                .get_or_create(&owned(labels))
                .observe(duration.as_secs_f64());
        }
    }

    fn series(&'static self) -> &'static Family<Labels, histogram::Histogram> {
        self.series.get_or_init(|| {
            HISTOGRAMS.lock().push(self);
            Family::new_with_constructor(self.buckets)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_samples_and_escapes_labels() {
        let registration = source(|samples| {
            for _ in 0..2 {
                samples.counter("things", "Things", &[("name", "a\"} 1\nb\\")], 1.5);
            }
        });
        let text = render();
        assert!(
            text.contains(r#"mete_things_total{name="a\"} 1\nb\\"} 3"#),
            "{text}"
        );
        drop(registration);
        assert_eq!(render(), "");
    }
}
