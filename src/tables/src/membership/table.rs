//! Storage of the replicated membership state.

use prost::Message;

use super::{ClusterTiming, Labels, MemberRow, Members, Versions};
use orrery_proto::{
    Format,
    audit::AuditSet,
    capacity::Capacity,
    command::{Timing, WantedSet},
    etcdserverpb::Member,
    read_mode::{ReadMode, ReadModeSet},
};
use orrery_storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table, member_key, parse_member_key},
};
use orrery_types::{ClusterId, MemberId, Version};

/// Returns the audit settings; the default if auditing was never enabled.
pub fn audit_settings(rows: &dyn Rows) -> Result<AuditSet, Error> {
    let row = rows.get(Table::Meta, &MetaKey::AuditConfig.key())?.unwrap_or_default();
    AuditSet::decode(row).map_err(|_| Table::Meta.corrupt("audit settings"))
}

pub fn put_audit_settings(batch: &mut Batch<'_>, settings: &AuditSet) {
    batch.put(Table::Meta, &MetaKey::AuditConfig.key(), settings.encode_to_vec());
}

/// Returns the capacity settings; the default if none was ever set.
pub fn capacity(rows: &dyn Rows) -> Result<Capacity, Error> {
    let row = rows.get(Table::Meta, &MetaKey::Capacity.key())?.unwrap_or_default();
    Capacity::decode(row).map_err(|_| Table::Meta.corrupt("capacity settings"))
}

pub fn put_capacity(batch: &mut Batch<'_>, settings: Capacity) {
    batch.put(Table::Meta, &MetaKey::Capacity.key(), settings.encode_to_vec());
}

fn read_mode(rows: &dyn Rows) -> Result<ReadMode, Error> {
    let row = rows.get(Table::Meta, &MetaKey::ReadMode.key())?.unwrap_or_default();
    Ok(ReadModeSet::decode(row).map_err(|_| Table::Meta.corrupt("read mode"))?.mode())
}

pub fn put_read_mode(batch: &mut Batch<'_>, setting: ReadModeSet) {
    batch.put(Table::Meta, &MetaKey::ReadMode.key(), setting.encode_to_vec());
}

pub(super) fn read(rows: &dyn Rows) -> Result<Members, Error> {
    let cluster = match rows.get(Table::Meta, &MetaKey::ClusterId.key())? {
        Some(row) => {
            let row = row.as_ref().try_into().map_err(|_| Table::Meta.corrupt("cluster id"))?;
            Some(ClusterId(u64::from_be_bytes(row)))
        }
        None => None,
    };
    let versions = Versions {
        cluster: version(rows, MetaKey::ClusterVersion)?,
        downgrade: version(rows, MetaKey::Downgrade)?,
    };
    let former_ids = former_ids(rows)?;
    let timing = timing(rows)?;
    let format = format(rows)?;
    let wanted = wanted(rows)?.names.into_iter().collect();
    let mut members =
        Members { cluster, former_ids, versions, timing, format, wanted, ..Members::default() };
    members.audit = audit_settings(rows)?;
    members.capacity = capacity(rows)?;
    members.read_mode = read_mode(rows)?;
    let mut cursor = rows.cursor(Table::Members);
    cursor.seek(&[])?;
    while let Some((_, row)) = cursor.row() {
        members.rows.push(decode(row)?);
        cursor.step()?;
    }
    let mut cursor = rows.cursor(Table::RemovedMembers);
    cursor.seek(&[])?;
    while let Some((_, row)) = cursor.row() {
        members.removed.push(decode(row)?);
        cursor.step()?;
    }
    let mut cursor = rows.cursor(Table::MemberLabels);
    cursor.seek(&[])?;
    while let Some((key, row)) = cursor.row() {
        let corrupt = || Table::MemberLabels.corrupt("labels");
        let id = parse_member_key(key).ok_or_else(corrupt)?;
        members.labels.insert(id, Labels::decode(row).map_err(|_| corrupt())?);
        cursor.step()?;
    }
    Ok(members)
}

fn former_ids(rows: &dyn Rows) -> Result<Vec<ClusterId>, Error> {
    let row = rows.get(Table::Meta, &MetaKey::FormerClusters.key())?.unwrap_or_default();
    let (ids, []) = row.as_chunks() else {
        return Err(Table::Meta.corrupt("former cluster ids"));
    };
    Ok(ids.iter().map(|id| ClusterId(u64::from_be_bytes(*id))).collect())
}

fn version(rows: &dyn Rows, key: MetaKey) -> Result<Option<Version>, Error> {
    let Some(row) = rows.get(Table::Meta, &key.key())? else { return Ok(None) };
    let version = str::from_utf8(&row).ok().and_then(Version::parse);
    version.map(Some).ok_or_else(|| Table::Meta.corrupt("version"))
}

fn timing(rows: &dyn Rows) -> Result<Option<ClusterTiming>, Error> {
    let Some(row) = rows.get(Table::Meta, &MetaKey::Timing.key())? else { return Ok(None) };
    let timing = Timing::decode(row.as_ref()).ok().and_then(|row| ClusterTiming::from_wire(&row));
    timing.map(Some).ok_or_else(|| Table::Meta.corrupt("election timing"))
}

fn wanted(rows: &dyn Rows) -> Result<WantedSet, Error> {
    let row = rows.get(Table::Meta, &MetaKey::WantedMembers.key())?.unwrap_or_default();
    WantedSet::decode(row).map_err(|_| Table::Meta.corrupt("wanted members"))
}

/// Returns the newest command format that may be proposed.
pub fn format(rows: &dyn Rows) -> Result<Format, Error> {
    let Some(row) = rows.get(Table::Meta, &MetaKey::CommandFormat.key())? else {
        return Ok(Format::FIRST);
    };
    let row = row.as_ref().try_into().map_err(|_| Table::Meta.corrupt("command format"))?;
    Ok(Format(u16::from_be_bytes(row)))
}

/// Returns the lower bound for response header terms and elections: 0 unless the state was restored
/// or adopted. Separately restored members have different values.
pub fn min_term(rows: &dyn Rows) -> Result<u64, Error> {
    let Some(row) = rows.get(Table::Meta, &MetaKey::MinTerm.key())? else { return Ok(0) };
    let row = row.as_ref().try_into().map_err(|_| Table::Meta.corrupt("minimum term"))?;
    Ok(u64::from_be_bytes(row))
}

pub fn put_min_term(batch: &mut Batch<'_>, term: u64) {
    batch.put(Table::Meta, &MetaKey::MinTerm.key(), term.to_be_bytes().to_vec());
}

pub fn put_format(batch: &mut Batch<'_>, format: Format) {
    batch.put(Table::Meta, &MetaKey::CommandFormat.key(), format.0.to_be_bytes().to_vec());
}

/// Replaces the list of wanted members. An empty list has no row.
pub fn put_wanted(batch: &mut Batch<'_>, wanted: &WantedSet) {
    let key = MetaKey::WantedMembers.key();
    if wanted.names.is_empty() {
        batch.delete(Table::Meta, &key)
    } else {
        batch.put(Table::Meta, &key, wanted.encode_to_vec())
    }
}

pub fn put_timing(batch: &mut Batch<'_>, timing: ClusterTiming) {
    batch.put(Table::Meta, &MetaKey::Timing.key(), timing.to_wire().encode_to_vec());
}

pub fn put_version(batch: &mut Batch<'_>, version: Version) {
    let row = version.to_string().into_bytes();
    batch.put(Table::Meta, &MetaKey::ClusterVersion.key(), row);
}

pub fn put_downgrade(batch: &mut Batch<'_>, target: Option<Version>) {
    let key = MetaKey::Downgrade.key();
    match target {
        Some(target) => batch.put(Table::Meta, &key, target.to_string().into_bytes()),
        None => batch.delete(Table::Meta, &key),
    }
}

pub fn put_cluster_id(batch: &mut Batch<'_>, id: ClusterId) {
    batch.put(Table::Meta, &MetaKey::ClusterId.key(), id.0.to_be_bytes().to_vec());
}

/// Assigns a new cluster id, and appends the current id in `members` to the former ids.
pub fn replace_cluster_id(batch: &mut Batch<'_>, members: &Members, id: ClusterId) {
    let former = members.former_ids.iter().chain(&members.cluster);
    let row: Vec<u8> = former.flat_map(|former| former.0.to_be_bytes()).collect();
    batch.put(Table::Meta, &MetaKey::FormerClusters.key(), row);
    put_cluster_id(batch, id);
}

pub fn put(batch: &mut Batch<'_>, row: &MemberRow) {
    batch.put(Table::Members, &member_key(MemberId(row.member.id)), encode(row));
}

/// Stores a member's labels.
pub fn put_labels(batch: &mut Batch<'_>, id: MemberId, labels: &Labels) {
    if *labels == Labels::default() {
        batch.delete(Table::MemberLabels, &member_key(id))
    } else {
        batch.put(Table::MemberLabels, &member_key(id), labels.encode_to_vec())
    }
}

/// Reinstates a removed member.
pub fn readmit(batch: &mut Batch<'_>, row: &MemberRow) {
    batch.delete(Table::RemovedMembers, &member_key(MemberId(row.member.id)));
    put(batch, row);
}

/// Moves a member to the table of removed members.
pub fn remove(batch: &mut Batch<'_>, row: &MemberRow) {
    let key = member_key(MemberId(row.member.id));
    batch.delete(Table::Members, &key);
    batch.delete(Table::MemberLabels, &key);
    batch.put(Table::RemovedMembers, &key, encode(row));
}

fn encode(row: &MemberRow) -> Vec<u8> {
    let mut value = match row.incarnation {
        None => vec![0],
        Some(incarnation) => [&[1], &incarnation.to_be_bytes()[..]].concat(),
    };
    value.extend(row.member.encode_to_vec());
    value
}

fn decode(row: &[u8]) -> Result<MemberRow, Error> {
    let corrupt = || Table::Members.corrupt("member");
    let (incarnation, message) = match row.split_first().ok_or_else(corrupt)? {
        (0, message) => (None, message),
        (1, rest) => {
            let (incarnation, message) = rest.split_first_chunk().ok_or_else(corrupt)?;
            (Some(u64::from_be_bytes(*incarnation)), message)
        }
        _ => return Err(corrupt()),
    };
    let member = Member::decode(message).map_err(|_| corrupt())?;
    Ok(MemberRow { member, incarnation })
}
