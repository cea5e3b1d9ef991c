//! Metric declaration and registration. The same code fills the Prometheus registry and lists the
//! metrics for `docs/reference/metrics.md`.
//!
//! The registry cannot produce that list: it omits families without series, and does not know their
//! label names.

use std::{array, fmt::Debug, hash::Hash, ops::Deref};

use prometheus_client::{
    encoding::EncodeLabelValue,
    metrics::{MetricType, TypedMetric, family},
    registry::{self, Registry},
};

/// Declares a struct of metrics, with `Default` and a `register` method.
///
/// Each row is `field: Type = initializer, "name", "help";`. The initializer is optional, and a
/// field without a name and help is not registered. Counter names omit `_total`.
#[macro_export]
macro_rules! metrics {
    (@init) => { Default::default() };
    (@init $init:expr) => { $init };
    ($(#[$attr:meta])* $vis:vis struct $group:ident {$(
        $(#[$doc:meta])*
        $field_vis:vis $field:ident: $type:ty $(= $init:expr)? $(, $name:literal, $help:literal)?;
    )*}) => {
        $(#[$attr])*
        $vis struct $group {
            $($(#[doc = $help])? $(#[$doc])* $field_vis $field: $type,)*
        }

        impl Default for $group {
            fn default() -> Self {
                Self { $($field: $crate::metrics!(@init $($init)?),)* }
            }
        }

        impl $group {
            $vis fn register(&self, registry: &mut impl $crate::Registrar) {
                $($(registry.register($name, $help, self.$field.clone());)?)*
            }
        }
    };
}

/// The metadata of a metric family.
pub struct Descriptor {
    pub name: &'static str,
    pub help: &'static str,
    pub kind: MetricType,
    pub labels: Vec<&'static str>,
}

/// A destination for metrics: the Prometheus registry, or a list of descriptors.
pub trait Registrar {
    /// Registers `metric` and returns it.
    fn register<M: Metric>(&mut self, name: &'static str, help: &'static str, metric: M) -> M;
}

impl Registrar for Registry {
    fn register<M: Metric>(&mut self, name: &'static str, help: &'static str, metric: M) -> M {
        Registry::register(self, name, help, metric.parts().0);
        metric
    }
}

impl Registrar for Vec<Descriptor> {
    fn register<M: Metric>(&mut self, name: &'static str, help: &'static str, metric: M) -> M {
        self.push(Descriptor { name, help, kind: M::Handle::TYPE, labels: metric.parts().1 });
        metric
    }
}

/// A single series or a [`Family`].
pub trait Metric {
    type Handle: registry::Metric + TypedMetric;

    /// Returns a handle for the registry, and the label names.
    fn parts(&self) -> (Self::Handle, Vec<&'static str>);
}

impl<M: registry::Metric + TypedMetric + Clone> Metric for M {
    type Handle = M;

    fn parts(&self) -> (M, Vec<&'static str>) {
        (self.clone(), Vec::new())
    }
}

/// The label names and values of one series.
pub(super) type Labels<const N: usize, V = String> = [(&'static str, V); N];

type Series<M, const N: usize, V> = family::Family<Labels<N, V>, M>;

/// A metric family with `N` named labels, whose values have type `V`. Cheap to clone.
#[derive(Clone)]
pub struct Family<M, const N: usize, V = String> {
    names: [&'static str; N],
    series: Series<M, N, V>,
}

impl<M: Clone + Default, const N: usize, V: Clone + Hash + Eq> Family<M, N, V> {
    pub fn new(names: [&'static str; N]) -> Self {
        Self::new_with(names, M::default)
    }
}

impl<M: Clone, const N: usize, V: Clone + Hash + Eq> Family<M, N, V> {
    pub fn new_with(names: [&'static str; N], constructor: fn() -> M) -> Self {
        Self { names, series: Series::new_with_constructor(constructor) }
    }

    /// Returns the series with these label values, creating it if needed. Takes a lock, so hot
    /// paths keep the result.
    pub fn with(&self, values: [impl Into<V> + Copy; N]) -> M {
        self.series.get_or_create_owned(&self.labels(values))
    }

    pub(super) fn labels(&self, values: [impl Into<V> + Copy; N]) -> Labels<N, V> {
        array::from_fn(|i| (self.names[i], values[i].into()))
    }
}

impl<M, const N: usize, V> Deref for Family<M, N, V> {
    type Target = Series<M, N, V>;

    fn deref(&self) -> &Self::Target {
        &self.series
    }
}

impl<M, const N: usize, V> Metric for Family<M, N, V>
where
    M: registry::Metric + TypedMetric,
    V: EncodeLabelValue + Clone + Debug + Hash + Eq + Send + Sync + 'static,
{
    type Handle = Series<M, N, V>;

    fn parts(&self) -> (Self::Handle, Vec<&'static str>) {
        (self.series.clone(), self.names.to_vec())
    }
}
