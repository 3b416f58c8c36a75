# `just check` writes nothing; `just fix` does. A reviewed diff is never rewritten behind the reviewer.

default: check

# What has to pass before a change is offered.
check:
    .ci/run

# Formats, applies the lints that can mend themselves, and regenerates the wire formats.
fix:
    cargo fmt
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
    cargo run -p mintmark-proto --example regenerate

# The main job.
dev *args:
    cargo run -F dev -p mintmark -- dev {{args}}

# Hybrid signatures and start-up. benches/README.md has the other benchmarks.
bench:
    cargo run --release -p benches --bin measure
