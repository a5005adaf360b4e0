//! The entry points for links between proxies and nodes.
#![allow(dead_code)]

use crate::core::Core;
use crate::executor::Executor;
use crate::forwarding::{LinkId, frames::Invalid, links::Forwarding};

impl Executor {
    pub(super) fn on_feed_message(&mut self, _: LinkId, _: &[u8]) -> Result<(), Invalid> {
        Ok(())
    }

    pub(super) fn tend_feed_links(&mut self) {}
}

impl Forwarding {
    pub(crate) fn on_proxy_message(&self, _: &Core, _: LinkId, _: &[u8]) -> Result<(), Invalid> {
        Ok(())
    }

    pub(crate) fn has_feed_links(&self) -> bool {
        false
    }
}
