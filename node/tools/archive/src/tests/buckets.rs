//! Tests on a bucket whose service lacks features or fails.

use super::service::{Action, Request, Service};
use super::*;
use std::time::Duration;

/// Opens the archive without waiting for the previous writer.
fn take_over(service: &Service, id: u64) -> Writer {
    let writer = Claim::new(&service.location()).unwrap().into_writer(id);
    writer.inspect(|it| it.set_cluster(true)).unwrap()
}

fn indexes(service: &Service) -> Vec<u64> {
    let archive = Archive::open(&service.location()).unwrap();
    archive.verify(|error| panic!("{error}")).unwrap();
    let chain = &archive.catalog().chains[0];
    let records = archive.records(chain, &chain.snapshots[0]);
    records.map(|it| it.unwrap().index).collect()
}

fn refuse_if(is_met: bool, status: u16, code: &'static str) -> Action {
    match is_met {
        true => Action::Refuse(status, code),
        false => Action::Serve,
    }
}

fn ignore_conditions(request: &mut Request) -> Action {
    request.headers.retain(|name, _| !name.starts_with("if-"));
    Action::Serve
}

#[test]
fn a_writer_adapts_to_the_service() {
    fn has_checksum(request: &Request) -> bool {
        request.headers.contains_key("x-amz-checksum-sha256")
    }
    type Rule = fn(&mut Request) -> Action;
    let services: [(Rule, bool); 8] = [
        (|_| Action::Serve, true),
        (ignore_conditions, false),
        (
            |it| refuse_if(it.is_conditional(), 501, "NotImplemented"),
            false,
        ),
        (
            |it| refuse_if(it.is_conditional(), 412, "PreconditionFailed"),
            false,
        ),
        (
            |it| {
                refuse_if(
                    it.method == "PUT" && !has_checksum(it),
                    400,
                    "InvalidRequest",
                )
            },
            true,
        ),
        (
            |it| refuse_if(has_checksum(it), 400, "InvalidArgument"),
            true,
        ),
        (
            |it| refuse_if(it.query == "delete", 400, "NotImplemented"),
            true,
        ),
        (|it| refuse_if(it.query == "delete", 404, "NotFound"), true),
    ];
    for (rule, is_fenced) in services {
        let service = Service::start();
        service.set_rule(rule);
        let old = take_over(&service, 1);
        assert_eq!(old.is_fenced(), is_fenced);
        let shard = Shard::follow(&old, 1, ALL, 10).write(11);
        old.commit().unwrap();
        shard.write(12).write(13);
        let new = take_over(&service, 2);
        Shard(&new, shard.1).write(14);
        assert_eq!(new.sweep(|| false).unwrap().objects, 2);
        assert_eq!(new.sweep(|| false).unwrap().objects, 0);
        assert!(matches!(old.commit(), Err(Error::Busy(_))));
        assert_eq!(indexes(&service), [11, 14]);
    }
}

#[test]
fn the_late_manifest_of_a_replaced_writer_does_no_harm() {
    let service = Arc::new(Service::start());
    service.set_rule(ignore_conditions);
    let old = take_over(&service, 1);
    let shard = Shard::follow(&old, 1, ALL, 10).write(11);
    old.commit().unwrap();
    shard.write(12);

    // The takeover happens between the old writer's check and its write.
    let (sender, receiver) = std::sync::mpsc::channel();
    let (mut shared, chain) = (Some(Arc::clone(&service)), shard.1);
    service.set_rule(move |request| {
        if let Some(service) = shared.take_if(|_| request.method == "PUT") {
            service.set_rule(ignore_conditions);
            let new = take_over(&service, 2);
            Shard(&new, chain).write(13);
            new.sweep(|| false).unwrap();
            sender.send(new).unwrap();
        }
        Action::Serve
    });
    assert!(matches!(old.commit(), Err(Error::Busy(_))));
    assert!(matches!(old.close(), Err(Error::Busy(_))));
    assert_eq!(indexes(&service), [11, 13]);
    let new = receiver.recv().unwrap();
    Shard(&new, chain).write(14);
    new.commit().unwrap();
    assert_eq!(indexes(&service), [11, 13, 14]);
}

#[test]
fn transfers_continue_after_an_outage() {
    struct Endless;
    impl Patience for Endless {
        fn keeps_waiting(&self, _: &Error, _: Duration) -> bool {
            true
        }
    }

    let service = Service::start();
    let writer = Writer::open_with(&service.location(), Box::new(Endless), |_| {}).unwrap();
    let shard = Shard::follow(&writer, 1, ALL, 10).write(11);
    let (mut refusals, mut completions) = (0..4, 0..1);
    service.set_rule(move |it| match &*it.method {
        "POST" if it.query.starts_with("uploadId") && completions.next().is_some() => Action::Break,
        _ => refuse_if(
            it.query.starts_with("partNumber=2") && refusals.next().is_some(),
            503,
            "SlowDown",
        ),
    });
    let content = b"1234567".repeat(1_300_000);
    let snapshot = shard.upload(&content);
    let count = |is_counted: &dyn Fn(&&Request) -> bool| {
        service.state().requests.iter().filter(is_counted).count()
    };
    assert_eq!(count(&|it| it.query.starts_with("partNumber=1")), 1);

    writer.commit().unwrap();
    let archive = Archive::open(&service.location()).unwrap();
    let mut reader = archive.snapshot(&snapshot).unwrap();
    let mut attempts = 0..;
    service.set_rule(move |_| match attempts.next() {
        Some(0) => Action::Break,
        attempt => refuse_if(attempt < Some(4), 503, "SlowDown"),
    });
    let mut read = Vec::new();
    reader.read_to_end(&mut read).unwrap();
    assert!(read == content);
    let is_first = |range: &String| range.starts_with("bytes=0-");
    assert_eq!(
        count(&|it| it.headers.get("range").is_some_and(is_first)),
        1
    );
}

#[test]
fn permanent_errors_are_not_retried() {
    for (status, code, expected) in [
        (301, "PermanentRedirect", "Set AWS_REGION"),
        (400, "ExpiredToken", "ExpiredToken"),
        (400, "AuthorizationHeaderMalformed", "Malformed"),
        (403, "InvalidAccessKeyId", "InvalidAccessKeyId"),
        (404, "NoSuchBucket", "does not exist"),
    ] {
        let service = Service::start();
        service.set_rule(move |_| Action::Refuse(status, code));
        let error = Claim::new(&service.location()).err();
        let is_named =
            matches!(&error, Some(Error::Denied { reason, .. }) if reason.contains(expected));
        assert!(is_named, "{error:?}");
        assert_eq!(service.state().requests.len(), 1);
    }
}

#[test]
fn a_listing_that_is_not_found_is_retried() {
    let service = Service::start();
    let is_listing = |it: &Request| it.query.contains("list-type");
    let mut refusals = 0..2;
    service.set_rule(move |it| {
        refuse_if(is_listing(it) && refusals.next().is_some(), 404, "NotFound")
    });
    Claim::new(&service.location()).unwrap();
    assert!(
        service
            .state()
            .requests
            .iter()
            .filter(|it| is_listing(it))
            .count()
            > 2
    );
}

#[test]
fn an_idle_writer_pauses_and_is_not_replaced_meanwhile() {
    let service = Service::start();
    let writer = take_over(&service, 1);
    let shard = Shard::follow(&writer, 1, ALL, 10);
    writer.keep_alive(Duration::ZERO).unwrap();
    service.state().requests.clear();
    for second in 1..=600 {
        let end = shard.chain().end;
        let batch = Batch {
            slots: end.slots,
            records: Vec::new(),
            next: end.position,
            has_more: false,
            complete_ms: Some(second * 1000),
            clocks: Vec::new(),
        };
        let read = read_at(second * 1000);
        writer.append(shard.1, &batch, read).unwrap();
        writer.keep_alive(Duration::from_secs(second)).unwrap();
        let end = writer.committed_end(shard.1).unwrap();
        assert_eq!(end.time_ms, second * 1000);
    }
    let requests = service.state().requests.len();
    assert!((20..40).contains(&requests), "{requests}");
    let claim = Claim::new(&service.location()).unwrap();
    let is_granted = |seconds| claim.is_granted(Duration::from_secs(seconds));
    assert_eq!([30, 35].map(is_granted), [false, true]);

    shard.write(600_001);
    assert_eq!(writer.committed_end(shard.1).unwrap().position.index, 10);
    writer.keep_alive(Duration::from_secs(600)).unwrap();
    assert_eq!(indexes(&service), [600_001]);
}

#[test]
fn an_unreadable_segment_is_not_taken_for_the_end_of_a_lost_catalog() {
    let service = Service::start();
    let writer = take_over(&service, 1);
    let shard = Shard::follow(&writer, 1, ALL, 10);
    writer.commit().unwrap();
    shard.write(11).write(12);
    drop(writer);
    service.state().objects.remove(names::MANIFEST).unwrap();
    service.set_rule(|it| refuse_if(it.name.ends_with(".seg"), 403, "AccessDenied"));
    let location = service.location();
    for error in [Archive::open(&location).err(), Claim::new(&location).err()] {
        assert!(matches!(error, Some(Error::Denied { .. })), "{error:?}");
    }

    let mut refusals = 0..2;
    service.set_rule(move |it| {
        let is_listing = it.query.contains("list-type");
        refuse_if(is_listing && refusals.next().is_some(), 503, "SlowDown")
    });
    take_over(&service, 2).sweep(|| false).unwrap();
    assert_eq!(indexes(&service), [11, 12]);
}

#[test]
fn a_claim_is_granted_once_the_writer_is_silent_or_has_closed() {
    let service = Service::start();
    let claim = || Claim::new(&service.location()).unwrap();
    // Returns the second from which the claim is granted.
    let watch = |claim: &mut Claim, second| {
        let watched = claim.watch(Duration::from_secs(second));
        watched.map(|()| (0..60).find(|it| claim.is_granted(Duration::from_secs(*it))))
    };
    let writer = take_over(&service, 1);
    let mut claims = [claim(), claim()];
    for claim in &mut claims {
        assert_eq!([1, 2].map(|it| watch(claim, it).unwrap()), [Some(10); 2]);
    }
    // One change may be the last request of a killed writer.
    writer.commit().unwrap();
    for claim in &mut claims {
        assert_eq!([3, 4].map(|it| watch(claim, it).unwrap()), [Some(13); 2]);
    }
    let [mut refused, mut granted] = claims;
    writer.commit().unwrap();
    assert!(matches!(watch(&mut refused, 5), Err(Error::Busy(_))));
    writer.close().unwrap();
    assert_eq!(watch(&mut granted, 5).unwrap(), Some(0));
    granted.into_writer(2).unwrap().commit().unwrap();
}

#[test]
fn the_takeover_delay_grows_with_the_time_since_the_last_write() {
    let service = Service::start();
    let writer = take_over(&service, 1);
    let shard = Shard::follow(&writer, 1, ALL, 10);
    let delay_at = |second| {
        writer.keep_alive(Duration::from_secs(second)).unwrap();
        let claim = Claim::new(&service.location()).unwrap();
        (0..60)
            .find(|it| claim.is_granted(Duration::from_secs(*it)))
            .unwrap()
    };
    assert_eq!(
        [0, 2, 200, 219, 220, 900].map(delay_at),
        [10, 14, 25, 25, 27, 35]
    );
    shard.write(11);
    assert_eq!([901, 902].map(delay_at), [10, 14]);
}
