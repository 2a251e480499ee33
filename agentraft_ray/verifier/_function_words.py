"""Function words of English, German, Spanish, French and Hindi.

In other languages, every word counts as a content word.
"""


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
    a an the this that these those it its he him his she her they them their there here we us our
    you your i me my who whom whose which
    what when where while how why and or but so if then than as because also too however although
    though of in on at to for from by with
    into onto about over through during is are was were be been being am has have had having do does
    did will would can could may might
    should s re ve ll d m isn aren wasn weren don doesn didn hasn haven such some any other both
    each very well including additionally
    der die das den dem des ein eine einen einem einer eines und oder aber auch als wie dass weil
    wenn ist sind waren wird werden wurde
    wurden hat haben hatte sein seine ihr ihre er sie es wir ich sich im ins zu zum zur von vom mit
    für auf aus bei nach um durch dieser
    diese dieses
    el la los las un una unos unas y e o pero que como de del al en con por para fue fueron era ha
    han está están se su sus lo le les
    este esta también
    l une du et ou mais qui dont où comme à au aux dans avec par pour sur est sont été était ont il
    elle ils elles ce cet cette ces son
    sa ses leur leurs qu c aussi
    का के की को में से पर ने और या है हैं था थे थी यह वह ये वे इस उस एक भी ही कि जो लिए गया गई गए
    किया हुआ हुई होता होती
""")

# English words that a faithful text adds when it reports, connects or rephrases the statements of a
# source.
REPORTING_WORDS = _words("""
    passage summary summarize article text information context question answer overview data source
    document provided given based according
    unable sure overall furthermore moreover finally therefore thus despite meanwhile specifically
    particularly generally especially
    various variety several range multiple number certain different another others many more most
    mention state describe discuss highlight said says report note suggest claim explain express
    indicate show reveal add point emphasize
    conclude comment appear seem consider regard concern praise criticize complain recommend
    appreciate enjoy positive negative mixed
    offer include involve contain feature locate available receive use make take give get follow
    lead result cause due know call find
    allow help ensure need serve operate people person individual thing way type kind option aspect
    issue detail example experience
""")

# Frequent words that identify one of the languages written in Latin letters.
LANGUAGE_MARKERS = {
    word: language
    for language, markers in {
        "en": "the and of with that for from this are you",
        "de": "der und ist nicht mit von für auf wir sie wird ein eine zum",
        "es": "el los las y por pero está más fue",
        "fr": "les et est une dans pour sur avec vous nous au",
        "it": "di che della sono gli è nel alla",
        "pt": "não uma com os em ao são foi",
        "nl": "het een van niet voor op zijn wordt",
    }.items()
    for word in markers.split()
}
