"""The commands that reach a run from outside, in the form in which its log records them.

`commands.py` has the rules for them. `messages.py` adds the two commands that carry decisions,
which the log keeps in records of their own.
"""

import msgspec


class BaseCommand(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The base class of all commands. A run applies a command once for each `id`."""

    id: str
    by: str = ""

    @property
    def kind(self) -> str:
        """The name of the command's type, as events and errors show it."""
        return str(self.__struct_config__.tag)

    @property
    def is_from_parent(self) -> bool:
        """True if the parent run sent the command. The parent is then not woken."""
        return False


class ReviewCommand(BaseCommand, frozen=True, kw_only=True):
    """The base class of a reviewer's decisions.

    Attributes:
        wait: The id of the decided wait.
        note: The reviewer's reason or hint.
        is_bulk: Whether the decision was made for many waits at once.
        is_deferred: Whether the decision only holds for later outputs, because the run is ending.
    """

    wait: str = ""
    note: str = ""
    is_bulk: bool = False
    is_deferred: bool = False

    @property
    def choice(self) -> tuple[str, ...]:
        """The values on which the commands of several reviewers must agree, besides their kind."""
        return ()

    @property
    def has_reason(self) -> bool:
        """True if the command has a note, which is required to overrule a finding or refusal."""
        return bool(self.note.strip())


class OutputCommand(ReviewCommand, frozen=True, kw_only=True):
    """The base class of the decisions on a step's output or start.

    Attributes:
        output: The digest of the approved, denied, picked or entered output, or b"" if the wait
            has none. The run's owner sets it.
    """

    output: bytes = b""


class Approve(OutputCommand, frozen=True, tag="approve"):
    """The acceptance of a waiting output as it is, or the permission to start a step."""


class Deny(OutputCommand, frozen=True, kw_only=True, tag="deny"):
    """The rejection of a waiting output, or of the start of a step. See `HumanDecision`."""

    remove_notes: tuple[str, ...] = ()

    @property
    def choice(self) -> tuple[str, ...]:
        return self.remove_notes


class Pick(OutputCommand, frozen=True, kw_only=True, tag="pick"):
    """The choice of one candidate of a vote, by its `Payload.id`."""

    candidate: str

    @property
    def choice(self) -> tuple[str, ...]:
        return (self.candidate,)


class Edit(OutputCommand, frozen=True, kw_only=True, tag="edit"):
    """A value that a reviewer has entered.

    Attributes:
        text: The value as JSON. The log keeps it only if there is a `problem`.
        shown: The encoded output that the reviewer has changed, or b"". The log omits it.
        needs_approval: Whether the value must still be approved after it has passed.
        data: The value in the step's type. The run's owner sets it, and the log omits it.
        problem: The reason why the value does not fit that type. The run's owner sets it.
    """

    text: str = ""
    shown: bytes = b""
    needs_approval: bool = False
    data: bytes = b""
    problem: str = ""

    @property
    def choice(self) -> tuple[str, ...]:
        return (self.text,)


class Answer(ReviewCommand, frozen=True, kw_only=True, tag="answer"):
    """The answer to a question.

    Attributes:
        effects: The ids or names of the effects that the answer "same" or "undone" is about.
        question: The `CallRecorded.id` of the question. The run's owner sets it.
        is_default: Whether this is the default of a question that no human has answered in time.
        result: The answer to `Question.result`, or "".
    """

    text: str
    effects: tuple[str, ...] = ()
    question: bytes = b""
    is_default: bool = False
    result: str = ""

    @property
    def choice(self) -> tuple[str, ...]:
        return (self.text, self.result) if self.result else (self.text, *self.effects)


class Release(ReviewCommand, frozen=True, tag="release"):
    """The release of an entity that an unknown effect holds. The client applies it itself."""


class SentBack(ReviewCommand, frozen=True, tag="sent_back"):
    """The end of a wait whose run, or an ancestor of that run, a reviewer has sent back."""


class Amended(ReviewCommand, frozen=True, tag="amended"):
    """The entry of an `Amend` in the log. Its decisions follow in records of their own."""


class Endorse(BaseCommand, frozen=True, kw_only=True, tag="endorse"):
    """One reviewer's support for a decision that needs several.

    It replaces that reviewer's earlier support for any decision on the same wait.

    Attributes:
        motion: A digest of the decision, which is equal for equal values.
        note: The reviewer's note.
        wait: The id of the wait. An endorsement without one does not count.
        decision: The `kind` of the supported command.
        choice: The answer, the edit or the id of the candidate, for the other reviewers to read.
    """

    motion: str
    note: str = ""
    wait: str = ""
    decision: str = ""
    choice: str = ""


class Cancel(BaseCommand, frozen=True, kw_only=True, tag="cancel"):
    """The cancellation of a run. `by_parent` is set for a child run whose parent has ended."""

    by_parent: bool = False

    @property
    def is_from_parent(self) -> bool:
        return self.by_parent


class Wake(BaseCommand, frozen=True, tag="wake"):
    """The request to resume the steps that wait for other runs or for a verifier."""


class AddParent(BaseCommand, frozen=True, tag="share"):
    """The mark of a child run that a further parent waits for. Its `id` names that parent."""

    @property
    def is_from_parent(self) -> bool:
        return True


class Ending(BaseCommand, frozen=True, tag="ending"):
    """The mark of a run that is about to end, and is cancelling its children."""

    @property
    def is_from_parent(self) -> bool:
        return True


class UnreadableCommand(BaseCommand, frozen=True, tag="unreadable"):
    """The placeholder of a command that cannot be decoded, with which it leaves the inbox."""


LoggedCommand = (
    Approve
    | Deny
    | Pick
    | Edit
    | Answer
    | Release
    | SentBack
    | Amended
    | Endorse
    | Cancel
    | Wake
    | AddParent
    | Ending
    | UnreadableCommand
)
