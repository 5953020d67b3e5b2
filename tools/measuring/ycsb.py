"""The keys of YCSB's workloads A, B and C, as bench/src/ycsb.rs chooses and explains them."""

READ_SHARES = {"ycsb-a": 0.5, "ycsb-b": 0.95, "ycsb-c": 1.0}
EXPONENT = 0.99
RANKS = 10**10 + 1
ZETA = 26.46902820178302
ZETA_TWO = 1 + 0.5**EXPONENT
ETA = (1 - (2 / RANKS) ** (1 - EXPONENT)) / (1 - ZETA_TWO / ZETA)


def scrambled(unit: float, keys: int) -> int:
    """Maps a uniform draw from [0, 1) to a key."""
    rank = int(unit * ZETA >= 1) if unit * ZETA < ZETA_TWO else int(RANKS * (ETA * (unit - 1) + 1) ** (1 / (1 - EXPONENT)))
    hashed = 0xCBF29CE484222325
    for byte in rank.to_bytes(8, "little"):
        hashed = (hashed ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return min(hashed, 2**64 - hashed) % keys
