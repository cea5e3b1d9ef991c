//! Settings for corruption checks and distributed tracing.

use super::{Error, raw::RawConfig};
use orrery_member::CorruptionConfig;

const SAMPLING_RATE_MAX: i64 = 1_000_000;

pub(crate) fn corruption_checks(raw: &RawConfig) -> Result<CorruptionConfig, Error> {
    let features = raw.features();
    let period = raw.settings().corrupt_check_time;
    let compaction_period = raw.settings().compact_hash_check_time;
    if compaction_period.is_zero() {
        return Err(Error::ZeroHashCheckTime);
    }
    Ok(CorruptionConfig {
        at_start: features.initial_corrupt_check,
        period: (!period.is_zero()).then_some(period),
        compaction_period: features.compact_hash_check.then_some(compaction_period),
    })
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tracing {
    /// Host and port of the collector.
    pub address: String,
    pub service_name: String,
    pub instance_id: Option<String>,
    /// Traces sampled per million.
    pub sampling_rate: u32,
}

pub(crate) fn tracing(raw: &RawConfig) -> Result<Option<Tracing>, Error> {
    if !raw.settings().enable_distributed_tracing {
        return Ok(None);
    }
    let sampling_rate = match raw.settings().distributed_tracing_sampling_rate {
        ..0 => return Err(Error::Tracing("tracing sampling rate must be positive")),
        rate if rate > SAMPLING_RATE_MAX => {
            return Err(Error::Tracing("tracing sampling rate must be less than 1000000"));
        }
        rate => u32::try_from(rate).unwrap_or_default(),
    };
    let id = raw.text("distributed-tracing-instance-id");
    Ok(Some(Tracing {
        address: raw.text("distributed-tracing-address").to_owned(),
        service_name: raw.text("distributed-tracing-service-name").to_owned(),
        instance_id: Some(id).filter(|id| !id.is_empty()).map(str::to_owned),
        sampling_rate,
    }))
}
