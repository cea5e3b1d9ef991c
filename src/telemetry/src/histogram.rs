//! A lock-free Prometheus histogram, cheap enough to update for every log entry.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric},
};

/// A histogram handle. Clones update the same buckets.
#[derive(Clone, Debug)]
pub struct Histogram(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Ascending upper bounds of the buckets, ending with infinity.
    bounds: Vec<f64>,
    counts: Vec<AtomicU64>,
    /// Bits of an `f64`.
    sum: AtomicU64,
}

impl Histogram {
    pub fn new(bounds: impl IntoIterator<Item = f64>) -> Histogram {
        let mut bounds: Vec<f64> = bounds.into_iter().collect();
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        bounds.push(f64::INFINITY);
        Histogram(Arc::new(Inner { bounds, counts, sum: AtomicU64::new(0f64.to_bits()) }))
    }

    /// Creates `count` exponential buckets with factor 2, like nearly all of etcd's histograms.
    pub fn exponential(first: f64, count: i32) -> Histogram {
        Histogram::new((0..count).map(|power| first * 2f64.powi(power)))
    }

    /// Records a duration in seconds.
    #[inline]
    pub fn observe(&self, took: Duration) {
        self.add(took.as_secs_f64());
    }

    #[inline]
    pub fn add(&self, value: f64) {
        let inner = &*self.0;
        let bucket = inner.bounds.partition_point(|bound| *bound < value);
        let bucket = bucket.min(inner.counts.len() - 1);
        inner.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let add = |bits: u64| Some((f64::from_bits(bits) + value).to_bits());
        // Cannot fail: the closure always returns `Some`.
        let _ = inner.sum.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    /// Returns the observations so far.
    pub fn buckets(&self) -> Buckets {
        let counts = self.0.counts.iter().map(|count| count.load(Ordering::Relaxed));
        Buckets(self.0.bounds.iter().copied().zip(counts).collect())
    }

    pub fn count(&self) -> u64 {
        self.0.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }
}

/// The observations in each bucket of a histogram, with the bucket's upper bound.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Buckets(pub Vec<(f64, u64)>);

impl Buckets {
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(_, count)| count).sum()
    }

    /// Adds the observations of a histogram with the same bounds.
    pub fn add(&mut self, other: &Buckets) {
        self.0.extend(other.0.iter().skip(self.0.len()).map(|(bound, _)| (*bound, 0)));
        self.0.iter_mut().zip(&other.0).for_each(|((_, count), (_, more))| *count += more);
    }

    /// Returns the observations since an `earlier` state of the same histogram.
    pub fn since(&self, earlier: &Buckets) -> Buckets {
        let before = earlier.0.iter().map(|(_, count)| *count).chain(std::iter::repeat(0));
        Buckets(
            self.0
                .iter()
                .zip(before)
                .map(|(now, old)| (now.0, now.1.saturating_sub(old)))
                .collect(),
        )
    }

    /// Estimates a quantile by interpolation, as Prometheus does. `None` without observations.
    pub fn quantile(&self, q: f64) -> Option<f64> {
        let (mut rank, mut lower) = (q * self.count() as f64, 0.0);
        for &(upper, count) in &self.0 {
            if count > 0 && rank <= count as f64 {
                let width = if upper.is_finite() { upper - lower } else { 0.0 };
                return Some(lower + width * rank / count as f64);
            }
            (rank, lower) = (rank - count as f64, upper);
        }
        None
    }
}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let buckets = self.buckets();
        let sum = f64::from_bits(self.0.sum.load(Ordering::Relaxed));
        encoder.encode_histogram::<NoLabelSet>(sum, buckets.count(), &buckets.0, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::{encoding::text, registry::Registry};

    use super::*;

    #[test]
    fn quantile_covers_only_the_interval() {
        let histogram = Histogram::exponential(1.0, 3);
        histogram.add(100.0);
        let before = histogram.buckets();
        assert_eq!((before.quantile(0.5), before.since(&before).quantile(0.5)), (Some(4.0), None));
        [0.5, 3.0, 3.0, 3.0, 3.0].into_iter().for_each(|value| histogram.add(value));
        let mut sum = Buckets::default();
        sum.add(&histogram.buckets().since(&before));
        assert_eq!((sum.count(), sum.quantile(0.6)), (5, Some(3.0)));
    }

    #[test]
    fn bucket_bounds_are_inclusive() {
        let mut registry = Registry::default();
        let histogram = Histogram::exponential(0.5, 3);
        registry.register("h", "Help", histogram.clone());
        for value in [0.0, 0.25, 0.25, 0.5, 0.6, 2.0, 7.0] {
            histogram.add(value);
        }
        histogram.observe(Duration::from_millis(900));
        let mut output = String::new();
        text::encode(&mut output, &registry).unwrap();
        let expected = "# HELP h Help.\n# TYPE h histogram\nh_sum 11.5\nh_count 8\n\
                        h_bucket{le=\"0.5\"} 4\nh_bucket{le=\"1.0\"} 6\nh_bucket{le=\"2.0\"} 7\n\
                        h_bucket{le=\"+Inf\"} 8\n# EOF\n";
        assert_eq!(output, expected);
        assert_eq!(histogram.count(), 8);
    }
}
