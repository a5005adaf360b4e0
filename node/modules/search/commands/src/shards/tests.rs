//! Tests of well-formed messages with values that no shard sends.

use holdfast_aggregate::Result;
use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::task::Scope;
use holdfast_engine::{Call, Effects, Engine, EngineConfig, Mode, Rng};
use holdfast_index::Schema;
use holdfast_rdb::DumpCodec;
use holdfast_resp::Proto;

use super::messages::Note;
use super::replies;
use super::wire::{UNREADABLE, Writer};
use crate::aggregate::parts::{Merging, merge_rows};
use crate::definitions::body_of;
use crate::query::profile::Profile;
use crate::query::reader::Format;
use crate::settings::Settings;

fn with_call(merge: impl FnOnce(&mut Call<'_>) -> Result<()>) -> Result<()> {
    merge(&mut Call {
        argv: &[b"*"],
        db: 0,
        slot: None,
        proto: Proto::Resp2,
        now_ms: 0,
        mode: Mode::Primary,
        may_block: false,
        rng: &mut Rng::new(1),
        reply: (&mut Vec::new()).into(),
        blobs: None,
        fx: &mut Effects::new(),
    })
}

#[test]
fn unknown_dialects_are_rejected() {
    for (dialect, is_known) in [(0, true), (4, true), (5, false), (50, false)] {
        assert_eq!(Note::decode(&[1, 0, dialect, 1, 0]).is_ok(), is_known);
    }
}

#[test]
fn deeply_nested_info_is_rejected() {
    for level in [
        "*2\r\n+Index Errors\r\n",
        "*2\r\n+field statistics\r\n*1\r\n",
    ] {
        let merge = |depth| {
            let body = format!("\0{}*0\r\n", level.repeat(depth));
            with_call(|call| replies::info(call, &[body.as_bytes()]))
        };
        assert_eq!(merge(3), Ok(()));
        assert_eq!(merge(10), Err(UNREADABLE.into()));
    }
}

#[test]
fn a_total_that_overflows_or_does_not_fit_is_rejected() {
    let engine = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()));
    let merge = |left_out, rows| {
        let mut out = Writer::default();
        out.bytes(b"index");
        out.bytes(&body_of(&Schema::parse(&["SCHEMA", "t", "TEXT"]).unwrap()));
        out.count(0); // Names of distances
        out.format(Format::First);
        out.option(None, Writer::count);
        out.count(left_out);
        out.count(rows);
        (0..rows).for_each(|_| out.bytes(b""));
        let merging = Merging {
            scope: &Scope::at_once(&engine),
            settings: &Settings::default(),
            user: b"",
            reply_bytes_max: 1 << 20,
            memory: MemoryGauge(Some(|| 0)),
        };
        with_call(|call| merge_rows(merging, call, &[&out.0], &mut Profile::default()).map(drop))
    };
    assert_eq!(merge(1, 1), Ok(()));
    assert!(merge(1, 20_000).is_err_and(|it| it.contains("OOM")));
    assert_eq!(merge(usize::MAX, 1), Err(UNREADABLE.into()));
}
