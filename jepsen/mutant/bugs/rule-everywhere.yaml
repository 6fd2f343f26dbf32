about: applies the changed rule of the next log format to entries of older formats too
edits:
  # The edit repeats the rule that nextformat.yaml adds.
  - package: fsm
    declaration: ledgerEngine.prepareGrant
    before: if a.supply.draining
    code: |
      if BUG && e.m.format < NewestFormat && a.want > a.need {
          a.want--
      }
