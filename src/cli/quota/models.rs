//! Applies a guarantee of any GPU to the figures of each model.

use mete_proto::admin::v1::RoleNumbers;

/// Lowers what a role borrows of each model to what its guarantee of any GPU leaves uncovered.
pub(super) fn cover_models(kinds: &mut [RoleNumbers]) {
    let any = kinds.iter().find(|it| it.kind == "dev/gpu");
    let (mut spare, mut borrowed) = (any.map_or(0, |it| it.guarantee), 0_u64);
    for numbers in kinds.iter() {
        let model = numbers.kind.strip_prefix("dev/gpu/");
        if model.is_some_and(|it| !it.contains('/')) {
            spare = spare.saturating_sub(numbers.guarantee);
            borrowed = borrowed.saturating_add(numbers.borrowed);
        }
    }
    for numbers in kinds {
        if spare > 0 && numbers.kind.starts_with("dev/gpu/") {
            numbers.borrowed = numbers.borrowed.min(borrowed.saturating_sub(spare));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_gpu_covers_models() {
        let row = |kind: &str, guarantee, borrowed| RoleNumbers {
            kind: kind.to_owned(),
            guarantee,
            borrowed,
            ..RoleNumbers::default()
        };
        for (any, t4, expected) in [(6, 0, 0), (4, 0, 2), (6, 6, 6)] {
            let mut kinds = [
                row("dev/gpu", any, 0),
                row("dev/gpu/a100", 0, 6),
                row("dev/gpu/t4", t4, 0),
            ];
            cover_models(&mut kinds);
            assert_eq!(kinds[1].borrowed, expected);
        }
    }
}
