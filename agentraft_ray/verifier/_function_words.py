"""Words that carry little content, in English, German, Spanish, French and Hindi. In other languages, every word counts as content."""

from __future__ import annotations

__all__ = ["FUNCTION_WORDS", "NEGATIONS"]


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


# "t" is the end of "isn't", and "n" the start of "n'est".
NEGATIONS = _words("""
    not no never none nor neither without cannot t nothing nobody
    nicht kein keine keinen keinem keiner nie niemals ohne nichts
    nunca sin ni ningún ninguna ninguno nada
    ne n pas jamais sans aucun aucune rien
    नहीं न बिना मत
""")

FUNCTION_WORDS = NEGATIONS | _words("""
    a an the this that these those it its he him his she her they them their there here we us our you your i me my who whom whose which
    what when where while how why and or but so if then than as because also too however although though of in on at to for from by with
    into onto about over through during is are was were be been being am has have had having do does did will would can could may might
    should s re ve ll d m isn aren wasn weren don doesn didn hasn haven such some any other both each very well including additionally
    der die das den dem des ein eine einen einem einer eines und oder aber auch als wie dass weil wenn ist sind waren wird werden wurde
    wurden hat haben hatte sein seine ihr ihre er sie es wir ich sich im ins zu zum zur von vom mit für auf aus bei nach um durch dieser
    diese dieses
    el la los las un una unos unas y e o pero que como de del al en con por para fue fueron era ha han está están se su sus lo le les
    este esta también
    l une du et ou mais qui dont où comme à au aux dans avec par pour sur est sont été était ont il elle ils elles ce cet cette ces son
    sa ses leur leurs qu c aussi
    का के की को में से पर ने और या है हैं था थे थी यह वह ये वे इस उस एक भी ही कि जो लिए गया गई गए किया हुआ हुई होता होती
""")
