//! Conversion of NetworkPolicy ipBlocks to address ranges. An exception applies only to its own block; another block may still include
//! those addresses.

use std::net::IpAddr;

use crate::IpBlock;

/// Returns the blocks' addresses as sorted, inclusive ranges that neither overlap nor touch.
pub(crate) fn of(blocks: &[&IpBlock]) -> Vec<(IpAddr, IpAddr)> {
    let mut all: Vec<_> = blocks.iter().copied().flat_map(remaining_ranges).collect();
    all.sort_unstable();
    let mut joined: Vec<(IpAddr, IpAddr)> = Vec::new();
    for (first, last) in all {
        match joined.last_mut() {
            Some((_, end)) if first <= *end || Some(first) == step(*end, 1) => {
                *end = last.max(*end);
            }
            _ => joined.push((first, last)),
        }
    }
    joined
}

fn remaining_ranges(block: &IpBlock) -> Vec<(IpAddr, IpAddr)> {
    let mut except: Vec<_> = block.except.iter().map(|it| (*it.start(), *it.end())).collect();
    except.sort_unstable();
    let (mut remaining_ranges, mut next, end) =
        (Vec::new(), *block.whole.start(), *block.whole.end());
    for (first, last) in except.into_iter().filter(|(first, _)| *first <= end) {
        remaining_ranges
            .extend(step(first, -1).filter(|before| next <= *before).map(|before| (next, before)));
        if last >= end {
            return remaining_ranges;
        }
        next = step(last, 1).map_or(next, |behind| behind.max(next));
    }
    remaining_ranges.push((next, end));
    remaining_ranges
}

/// Adds an offset to an address. Returns `None` on overflow.
fn step(address: IpAddr, by: i32) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(it) => IpAddr::V4(it.to_bits().checked_add_signed(by)?.into()),
        IpAddr::V6(it) => IpAddr::V6(it.to_bits().checked_add_signed(by.into())?.into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_removed_and_adjacent_ranges_merged() {
        let ip = |text: &str| text.parse::<IpAddr>().expect(text);
        let block = |(first, last), except: &[(&str, &str)]| IpBlock {
            whole: ip(first)..=ip(last),
            except: except.iter().map(|(first, last)| ip(first)..=ip(last)).collect(),
        };
        let holes = [
            ("0.0.0.0", "9.255.255.255"),
            ("1.0.0.0", "1.0.0.3"),
            ("11.0.0.0", "11.0.0.255"),
            ("128.0.0.0", "255.255.255.255"),
        ];
        let blocks = [
            block(("::", "::ff"), &[]),
            block(("0.0.0.0", "255.255.255.255"), &holes),
            block(("11.0.0.0", "11.0.0.127"), &[]),
        ];
        let ranges = [("10.0.0.0", "11.0.0.127"), ("11.0.1.0", "127.255.255.255"), ("::", "::ff")];
        assert_eq!(of(&blocks.each_ref()), ranges.map(|(first, last)| (ip(first), ip(last))));
    }
}
