/*
 * Raft with the fast quorum of raft/src/node/fast_quorum.rs. `tests/model/run` checks it with Spin.
 *
 * Properties:
 * - agreement: no two members commit different entries at one index, and each later leader has them all;
 * - freshness: a read index covers every entry that any member had committed when the read began;
 * - compatibility: an ordinary response names a committed entry, because raft-rs commits up to it.
 *
 * The network never forgets. A message is a fact that stays true once it is sent, and the receiver may act on it at
 * any later time, any number of times, or never. That covers delay, reordering, duplication and loss, also across
 * restarts. Every fast step is optional, which covers members without the fast quorum.
 *
 * Simplifications: terms are durable at once, an election collects its votes in one step, and there are no snapshots.
 * One read is observed. Its context and its heartbeats are never mistaken for those of another.
 *
 * Parameters: MEMBERS, TERMS, ENTRIES, and the voters BEFORE and AFTER the change of membership, as bit sets.
 * With SLOW_DISKS, a sync is a step of its own, and a crash loses unsynced entries. TRAP names a bug to plant.
 */

#define READ_AT_COMMIT      1   /* a read index ignores the notices */
#define NOTICE_BEFORE_SYNC  2   /* the leader announces entries that it may lose */
#define COMMIT_BEFORE_SYNC  3   /* a follower counts entries that it may lose */
#define COMMIT_ANY_TERM     4   /* a follower applies a notice to an entry of another term */
#define WITNESS_ANY_TERM    5   /* a request from another term confirms the leader */
#define RESPOND_UNCOMMITTED 6   /* an ordinary response does not wait for the commit */
#define REPORT_COMMIT       7   /* an echo reports the commit index, which a restart lowers */
#define ONE_REPORT          8   /* the reports of a quorum count for all followers */
#define PAIR_WITH_LEARNER   9   /* a learner counts as a voter */
#define PAIR_OF_FOUR        10  /* the fast quorum stays on after a fourth voter is added */

#define NONE 7
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define HAS(set, m) (((set) >> (m)) & 1)
#define COUNT(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))

/* An entry is the term that created it. Entry 0 is the committed first entry of term 1. */
typedef Member {
    byte term = 1;
    byte entry[ENTRIES + 1];
    byte last;
    byte durable;
    bool has_changed;           /* it has applied the change of membership */
    byte early_commit           /* only for REPORT_COMMIT */
};

/* The leader of a term, and the messages of that term. */
typedef Term {
    byte leader = NONE;         /* NONE again once it has crashed or stepped down */
    byte entry[ENTRIES + 1];    /* appends: every prefix */
    byte last;
    byte commit;
    byte acked[MEMBERS];        /* acknowledgements: every index up to this one */
    byte notice[MEMBERS]        /* notices: likewise */
};

Member member[MEMBERS];
Term terms[TERMS];
byte change_index, change_term;

/* What any member has committed, and so may have shown to a client. */
byte chosen[ENTRIES + 1], chosen_last, chosen_term;

/* The read: `chosen_last` when it began, and the sender and the term of its request. */
byte read_floor, reader, reader_term;
/* Its round of heartbeats. `report` is each echo's durable index. */
byte round_term, round_index, echoes, report[MEMBERS];

hidden byte i, set, ok;

#define M member[m]
#define T terms[M.term - 1]
#define LEADS (T.leader == m)
#define VOTERS (M.has_changed -> AFTER : BEFORE)
#define IS_QUORUM(set) (2 * COUNT((set) & VOTERS) > COUNT(VOTERS))
#define HOLDS_CHANGE (change_index > 0 && M.entry[change_index] == change_term)
#define IS_ESTABLISHED (LEADS && T.entry[T.commit] == M.term)
#define IS_PAIR(f) (IS_ESTABLISHED && f != m && (M.has_changed || !HOLDS_CHANGE) \
    && (COUNT(VOTERS) == 3 || TRAP == PAIR_OF_FOUR) && (HAS(VOTERS, f) || TRAP == PAIR_WITH_LEARNER))
#define ANNOUNCED (TRAP == NOTICE_BEFORE_SYNC -> M.last : M.durable)
#define RANK(v) (member[v].entry[member[v].last] * 8 + member[v].last)
#define EACH_MEMBER for (i : 0 .. MEMBERS - 1)

inline commit_to(index) {
    for (i : 1 .. index) {
        assert(i > chosen_last || chosen[i] == M.entry[i]);     /* agreement */
        chosen[i] = M.entry[i]
    }
    chosen_term = (index > chosen_last -> M.term : chosen_term);
    chosen_last = MAX(chosen_last, index)
}

inline truncate(index) {
    for (i : index + 1 .. ENTRIES) { M.entry[i] = 0 }
    M.last = index;
    M.durable = MIN(M.durable, M.last)
}

inline sync() {
    M.durable++;
    if :: T.leader != NONE && M.entry[M.durable] == M.term && M.durable > T.commit -> T.acked[m] = M.durable :: else fi
}

inline write() {
    if :: !SLOW_DISKS -> sync() :: else fi
}

inline append() {
    M.last++;
    M.entry[M.last] = M.term;
    T.last = M.last;
    for (i : 0 .. ENTRIES) { T.entry[i] = M.entry[i] }
    write()
}

inline end_round() {
    EACH_MEMBER { report[i] = 0 }
    round_term = 0; round_index = 0; echoes = 0
}

/* Only the leader's appends and notices outlive it. */
inline step_down() {
    if
    :: LEADS ->
        EACH_MEMBER { T.acked[i] = 0 }
        T.leader = NONE; T.commit = 0;
        if :: round_term == M.term -> end_round() :: else fi
    :: else
    fi
}

inline elect() {
    set = 0;
    EACH_MEMBER { set = set | ((member[i].term == M.term && RANK(i) <= RANK(m)) << i) }
    if
    :: IS_QUORUM(set) ->
        assert(M.term < chosen_term || M.entry[chosen_last] == chosen[chosen_last]);    /* agreement */
        /* Its commit index is 0, and so may be below a follower's. */
        T.leader = m;
        append()
    :: else
    fi
}

/* Takes the first entry in which the leader's log differs. */
inline receive_append() {
    ok = 1;
    do :: ok < T.last && M.entry[ok] == T.entry[ok] -> ok++ :: else -> break od;
    truncate(ok - 1);
    M.entry[ok] = T.entry[ok];
    M.last = ok;
    write()
}

inline receive_acks(index) {
    set = 0;
    EACH_MEMBER { set = set | ((T.acked[i] >= index) << i) }
    if
    :: IS_QUORUM(set) ->
        /* Messages about committed entries change nothing, so states need not differ in them. */
        EACH_MEMBER {
            T.acked[i] = (T.acked[i] > index -> T.acked[i] : 0);
            T.notice[i] = (T.notice[i] > index -> T.notice[i] : 0)
        }
        T.commit = index;
        commit_to(index)
    :: else
    fi
}

inline read_index(result) {
    result = T.commit;
    EACH_MEMBER { result = (TRAP == READ_AT_COMMIT -> result : MAX(result, T.notice[i])) }
    skip
}

/* The leader responds once the index is committed, or no follower can have been ahead of the commit index. */
inline respond() {
    ok = true;
    EACH_MEMBER {
        ok = ok && (T.notice[i] <= T.commit || (HAS(echoes, i) -> report[i] <= T.commit : TRAP == ONE_REPORT))
    }
    if
    :: round_index <= T.commit || ok || TRAP == RESPOND_UNCOMMITTED ->
        ok = (TRAP == RESPOND_UNCOMMITTED -> round_index : MIN(round_index, T.commit));
        assert(ok >= read_floor);           /* freshness */
        assert(chosen[ok] == M.entry[ok])   /* compatibility */
    :: else
    fi
}

#define ACKS(index) d_step { \
    index <= ENTRIES && LEADS && index > T.commit && M.entry[MIN(index, ENTRIES)] == M.term -> receive_acks(index) }
#define SEND_NOTICE(f) d_step { \
    f < MEMBERS && IS_PAIR(f) && ANNOUNCED > MAX(T.commit, T.notice[f % MEMBERS]) -> \
    T.notice[f % MEMBERS] = ANNOUNCED }
#define RECEIVE_NOTICE(index) d_step { \
    index <= T.notice[m] && index <= (TRAP == COMMIT_BEFORE_SYNC -> M.last : M.durable) \
    && chosen[MIN(index, ENTRIES)] != M.entry[MIN(index, ENTRIES)] \
    && (M.entry[MIN(index, ENTRIES)] == M.term || TRAP == COMMIT_ANY_TERM) -> \
    commit_to(index); M.early_commit = (TRAP == REPORT_COMMIT -> MAX(index, M.early_commit) : 0) }

proctype run_member(byte m) {
    do
    /* Elections and crashes. */
    :: d_step { M.term < TERMS -> step_down(); M.term++ }
    :: d_step { T.entry[0] == 0 && HAS(VOTERS, m) && M.durable == M.last && M.last < ENTRIES -> elect() }
    :: d_step {
        LEADS || M.durable < M.last || M.early_commit > 0 -> step_down(); truncate(M.durable); M.early_commit = 0
    }

    /* Replication. */
    :: d_step { LEADS && M.last < ENTRIES -> append() }
    :: d_step { T.last > 0 && M.entry[T.last] != M.term -> receive_append() }
    :: d_step { M.durable < M.last -> sync() }
    :: ACKS(1) :: ACKS(2) :: ACKS(3)

    /* The change of membership takes effect at each member when that member applies it. */
    :: d_step {
        BEFORE != AFTER && change_index == 0 && LEADS && M.last < ENTRIES ->
        append(); change_index = M.last; change_term = M.term
    }
    :: d_step {
        !M.has_changed && HOLDS_CHANGE && change_index <= M.durable && chosen[change_index] == change_term ->
        M.has_changed = true;
        if :: !HAS(AFTER, m) -> step_down() :: else fi
    }

    /* Fast writes. */
    :: SEND_NOTICE(0) :: SEND_NOTICE(1) :: SEND_NOTICE(2) :: SEND_NOTICE(3)
    :: RECEIVE_NOTICE(1) :: RECEIVE_NOTICE(2) :: RECEIVE_NOTICE(3)

    /* A fast read or renewal. Its request may be forwarded to the leader of any term. */
    :: d_step { read_floor == 0 && chosen_last > 0 -> read_floor = chosen_last; reader = m; reader_term = M.term }
    :: d_step {
        reader_term > 0 && IS_PAIR(reader) && (reader_term == M.term || TRAP == WITNESS_ANY_TERM) ->
        read_index(ok);
        assert(ok >= read_floor)            /* freshness */
    }

    /* An ordinary read. It may have begun as late as its arrival, which is the strictest case. */
    :: d_step {
        read_floor == 0 && chosen_last > 0 && IS_ESTABLISHED ->
        read_floor = chosen_last; round_term = M.term; echoes = 1 << m; read_index(round_index)
    }
    :: d_step {
        round_term == M.term && !HAS(echoes, m) ->
        echoes = echoes | (1 << m);
        report[m] = (TRAP == REPORT_COMMIT -> M.early_commit : M.durable)
    }
    :: d_step { round_term == M.term && LEADS && IS_QUORUM(echoes) -> respond() }
    od
}

init {
    byte m;
    atomic {
        terms[0].leader = 0; terms[0].entry[0] = 1; chosen[0] = 1;
        for (m : 0 .. MEMBERS - 1) { M.entry[0] = 1; run run_member(m) }
    }
}
